# Agents that serve other pods. See docs/how-to/kubernetes.md for the three secrets and the image.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - coterie.yaml
  - agents/service.yaml
  - agents/network-policy.yaml
  - agents/backup.yaml
patches:
  - path: agents/statefulset-patch.yaml
configurations:
  - agents/name-references.yaml
images:
  - { name: coterie, newName: coterie, newTag: 0.16.0 }
