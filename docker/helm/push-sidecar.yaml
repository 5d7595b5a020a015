# An HTTP service that consumes the topic `orders` through `busbar push`. It expects an open cluster named busbar in its
# namespace. For a secure one, mount a Secret and add --tls-ca and --token-file.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  replicas: 2
  selector:
    matchLabels: {app: billing}
  template:
    metadata:
      labels: {app: billing}
    spec:
      terminationGracePeriodSeconds: 40
      enableServiceLinks: false
      securityContext:
        # Without runAsUser, each image's own user applies, or the one that OpenShift assigns.
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: billing
          image: registry.example.com/billing:1.0.0
          # The service must outlive the sidecar's requests, for which that waits up to 20 s. This needs Kubernetes 1.30.
          lifecycle:
            preStop: {sleep: {seconds: 20}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
        - name: push
          image: registry.example.com/busbar:0.8.0
          args:
            - push
            - orders
            - --server=busbar:7400
            - --group=billing
            - --member=$(POD_NAME)
            - --to=http://127.0.0.1:8080/events
            - --listen=$(POD_IP):7465
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - {name: push, containerPort: 7465}
          livenessProbe:
            httpGet: {path: /livez, port: push}
          readinessProbe:
            httpGet: {path: /readyz, port: push}
            periodSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
