# A pod for undoing a flush, which needs both the user admin and the backup. See docs/operating/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: comity-undo
  labels: {comity-client: "true"}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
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
            matchLabels: {app.kubernetes.io/name: comity-backup}
  containers:
    - name: undo
      image: localhost/comity:0.10.0
      command: [sleep, 8h]
      envFrom:
        - configMapRef: {name: comity-backup}
        - secretRef: {name: comity-bucket, optional: true}
      env:
        - name: COMITY_URL
          valueFrom:
            secretKeyRef: {name: comity-admin, key: url}
        - {name: COMITY_CA, value: /secrets/ca.crt}
        - name: BACKUP_KEY
          valueFrom:
            secretKeyRef: {name: comity-backup, key: backup.key}
      resources:
        requests: {memory: 1536Mi}
        limits: {memory: 1536Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: backup, mountPath: /data, readOnly: true}
        - {name: secrets, mountPath: /secrets, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: tmp, emptyDir: {}}  # For a copy of the data from before the flush.
    - name: secrets
      secret: {secretName: comity-admin, defaultMode: 288}  # 0440
    - name: backup
      persistentVolumeClaim: {claimName: comity-backup}
