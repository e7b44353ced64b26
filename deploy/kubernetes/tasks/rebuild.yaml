# Rebuilds the pod comity-2. For another pod, replace that name everywhere. See docs/operating/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: comity-rebuild
  labels: {comity-client: "true"}
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  affinity:
    podAffinity:  # Two pods can share the volume only on one Kubernetes node.
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {statefulset.kubernetes.io/pod-name: comity-2}
  containers:
    - name: rebuild
      image: localhost/comity:0.10.0
      command:
        - sh
        - -ec
        - |
          # Some network plugins need seconds to apply the NetworkPolicy to a new pod.
          for attempt in 1 2 3 4 5; do comity member list && break; sleep 3; done
          exec comity rebuild $((${POD##*-} + 1)) --data /data
      env:
        - name: COMITY_URL
          valueFrom:
            secretKeyRef: {name: comity-admin, key: url}
        - {name: COMITY_CA, value: /secrets/ca.crt}
        - {name: POD, value: comity-2}
      resources:
        requests: {memory: 512Mi}
        limits: {memory: 512Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: secrets, mountPath: /secrets, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-comity-2}  # claim name
    - name: secrets
      secret: {secretName: comity-admin, defaultMode: 288}  # 0440
