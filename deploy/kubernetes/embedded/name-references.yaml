# Makes `namePrefix` and `nameSuffix` also rename the Services in environment variables.
nameReference:
  - kind: Service
    version: v1
    fieldSpecs:
      - { kind: Deployment, path: spec/template/spec/containers/env/value }
