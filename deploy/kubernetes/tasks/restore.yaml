# Restores the backup into a new volume for comity-0, which becomes the first node of a new cluster.
# The old cluster keeps its volumes. First stop it, and rename the claim: see docs/operating/kubernetes.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The StatefulSet adopts the claim by its name. Keep its spec equal to the template's.
  name: data-comity-0  # claim name
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: comity-restore
data:
  comity.toml: |
    members = "1=comity-0.comity-nodes:6479/comity-0.comity-nodes:6379,2=comity-1.comity-nodes:6479/comity-1.comity-nodes:6379,3=comity-2.comity-nodes:6479/comity-2.comity-nodes:6379"
    secrets = "/secrets"
    encryption_key = "env:DATA_KEY"
---
apiVersion: v1
kind: Pod
metadata:
  name: comity-restore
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
  containers:
    - name: restore
      image: localhost/comity:0.10.0
      # Add --at for an earlier recovery point than the latest.
      args: [restore, "$(BACKUP_URL)", --encryption-key, "env:BACKUP_KEY", --config, /config/comity.toml,
             --keep-reporting]
      envFrom:
        - configMapRef: {name: comity-backup}
        - secretRef: {name: comity-bucket, optional: true}
      env:
        - {name: COMITY_DATA, value: /restored}
        - name: BACKUP_KEY
          valueFrom:
            secretKeyRef: {name: comity-backup, key: backup.key}
        - name: DATA_KEY
          valueFrom:
            secretKeyRef: {name: comity-nodes, key: encryption.key}
      resources:
        requests: {memory: 1536Mi}
        limits: {memory: 1536Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /restored}
        - {name: backup, mountPath: /data, readOnly: true}
        - {name: config, mountPath: /config, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-comity-0}  # claim name
    - name: backup
      persistentVolumeClaim: {claimName: comity-backup}
    - name: config
      configMap: {name: comity-restore}
