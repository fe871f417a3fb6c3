# Opens the API of coterie.yaml to pods that have a token.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coterie
spec:
  template:
    spec:
      containers:
        - name: agent
          # The tag puts the replicas of a shard on different Kubernetes nodes.
          args: [agent, --tag, host=$(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: COTERIE_HTTP, value: "0.0.0.0:7848,unix:/tmp/agent.sock" }
            - { name: COTERIE_HTTP_TOKENS, value: /etc/coterie-tokens/tokens }
            # Commands under `kubectl exec` use the socket, which needs no token.
            - { name: COTERIE_AGENT, value: "unix:/tmp/agent.sock" }
          ports:
            - { name: api, containerPort: 7848 }
          lifecycle:
            # Keep serving until the Service has stopped sending new connections.
            preStop: { sleep: { seconds: 5 } }
          volumeMounts:
            - { name: tokens, mountPath: /etc/coterie-tokens, readOnly: true }
      volumes:
        - name: tokens
          secret: { secretName: coterie-tokens, defaultMode: 0440 }
