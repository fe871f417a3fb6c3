# Makes `namePrefix` and `nameSuffix` also rename the Services in environment variables.
nameReference:
  - kind: Service
    version: v1
    fieldSpecs:
      - { kind: StatefulSet, path: spec/template/spec/containers/env/value }
      - { kind: CronJob, path: spec/jobTemplate/spec/template/spec/containers/env/value }
