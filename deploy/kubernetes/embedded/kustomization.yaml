# examples/production.py as a Deployment. See docs/how-to/kubernetes.md for the secret and the image.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - shop.yaml
configurations:
  - name-references.yaml
images:
  - { name: shop, newName: shop, newTag: "1" }
