# The target that the backup writes, and that restores and undos read. To survive the loss of the site, use a bucket: see
# docs/operating/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: comity-backup
data:
  BACKUP_URL: file:///data/archive
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: comity-backup
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # For the nodes' 10 GiB: nine daily snapshots, two copies for a test restore, the spool, and 32 GiB of logs.
    requests: {storage: 150Gi}
