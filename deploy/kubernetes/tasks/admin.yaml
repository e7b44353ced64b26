# A pod for running commands as the user admin:  kubectl exec comity-admin -- comity status
# It exits after eight hours. The nodes' own pods hold no password.
apiVersion: v1
kind: Pod
metadata:
  name: comity-admin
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
  containers:
    - name: admin
      image: localhost/comity:0.10.0
      command: [sleep, 8h]
      env:
        - name: COMITY_URL
          valueFrom:
            secretKeyRef: {name: comity-admin, key: url}
        - {name: COMITY_CA, value: /secrets/ca.crt}
      resources:
        requests: {memory: 512Mi}
        limits: {memory: 512Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: secrets, mountPath: /secrets, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: tmp, emptyDir: {}}  # For imports and exports.
    - name: secrets
      secret: {secretName: comity-admin, defaultMode: 288}  # 0440
