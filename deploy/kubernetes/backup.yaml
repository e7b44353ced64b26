# A continuous, encrypted backup to the target in backup-target.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: comity-backup
spec:
  replicas: 1
  strategy: {type: Recreate}  # A cluster has one backup process at a time.
  selector:
    matchLabels: {app.kubernetes.io/name: comity-backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: comity-backup, comity-client: "true"}
    spec:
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
        - name: backup
          image: localhost/comity:0.10.0
          args: [backup, run, "$(BACKUP_URL)", --spool, /data/spool, --encryption-key, "file:/secrets/backup.key",
                 --linger]
          envFrom:
            - configMapRef: {name: comity-backup}
            - secretRef: {name: comity-bucket, optional: true}
          env:
            - name: COMITY_URL
              valueFrom:
                secretKeyRef: {name: comity-backup, key: url}
            - {name: COMITY_CA, value: /secrets/ca.crt}
          readinessProbe:  # Fails while the latest recovery point is too old.
            exec:
              command: [comity, backup, status]
            periodSeconds: 30
            timeoutSeconds: 15
          resources:
            requests: {cpu: 250m, memory: 1536Mi}
            limits: {memory: 1536Mi}  # The daily test restore needs as much as a node.
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}  # For `comity backup verify`.
        - name: data
          persistentVolumeClaim: {claimName: comity-backup}
        - name: secrets
          secret: {secretName: comity-backup, defaultMode: 288}  # 0440
