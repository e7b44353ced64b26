# Three nodes: pod comity-0 is node 1, and so on. To scale or secure them, see docs/operating/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: comity-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # Nodes must resolve each other before they can become ready.
  selector: {app.kubernetes.io/name: comity}
  ports:
    - {name: peer, port: 6479}
---
apiVersion: v1
kind: Service
metadata:
  name: comity
spec:
  selector: {app.kubernetes.io/name: comity}
  ports:
    - {name: redis, port: 6379}
    - {name: admin, port: 6579}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: comity
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: comity}
---
# Without authentication and TLS, this policy is the only access control. The network plugin must enforce it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: comity
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: comity}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: comity}
    - from:
        - podSelector:
            matchLabels: {comity-client: "true"}
      ports: [{port: 6379}, {port: 6579}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: comity
spec:
  serviceName: comity-nodes
  replicas: 3
  podManagementPolicy: Parallel  # A single pod has no quorum, so it would never become ready.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: comity}
  template:
    metadata:
      labels: {app.kubernetes.io/name: comity}
    spec:
      enableServiceLinks: false  # Service links set variables such as COMITY_PORT, which a node rejects as unknown settings.
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: comity}
      containers:
        - name: comity
          image: localhost/comity:0.1.0  # Build deploy/Dockerfile, push it to your registry, and set its name here.
          command:
            - sh
            - -ec
            - |
              member() { echo "$1=$2.comity-nodes:6479/$2.comity-nodes:6379"; }
              node=$((${POD##*-} + 1))
              members="$(member 1 comity-0),$(member 2 comity-1),$(member 3 comity-2)"
              if [ "$node" -le 3 ]; then
                exec comity serve --node "$node" --members "$members"
              fi
              exec comity serve --node "$node" --joining --members "$members,$(member "$node" "$POD")"
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: COMITY_INSECURE, value: "true"}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: peer, containerPort: 6479}
            - {name: admin, containerPort: 6579}
          startupProbe:
            tcpSocket: {port: admin}
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /health, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:  # Not /health: a restart does not help a node that has no quorum.
            httpGet: {path: /, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
