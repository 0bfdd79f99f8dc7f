# A stateless application with one replica, which responds on port 30080 of every node.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: default}
spec:
  replicas: 1
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 10
      # The replacement needs a second node. The control plane keeps its taint, which the operator's own pods must tolerate.
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}]
      containers:
        - name: web
          image: docker.io/library/busybox:test
          imagePullPolicy: Never
          args: [sh, -c, 'echo ok > /tmp/index.html; trap exit TERM; httpd -f -p 8080 -h /tmp & wait']
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 10}
          # The pod keeps serving until kube-proxy on every node has removed its endpoint.
          lifecycle: {preStop: {sleep: {seconds: 3}}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 8080, nodePort: 30080}]
