# The HTTP and gRPC API. Unlike the headless Service, this Service selects only ready agents.
apiVersion: v1
kind: Service
metadata:
  name: coterie-api
  labels: { app.kubernetes.io/name: coterie }
spec:
  selector: { app.kubernetes.io/name: coterie }
  # A client reads its own writes only while it stays with one agent.
  sessionAffinity: ClientIP
  ports:
    - { name: api, port: 7848, targetPort: api }
