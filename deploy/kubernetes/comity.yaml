# Three nodes with TLS, users and encryption at rest: pod comity-0 is node 1, and so on.
# The pods wait for the Secrets of deploy/create_secrets.py. See docs/operating/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: comity-nodes
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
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
  ipFamilyPolicy: PreferDualStack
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
# This policy has an effect only if the network plugin enforces it.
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
      terminationGracePeriodSeconds: 35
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
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway  # DoNotSchedule would start no pod on machines without a zone label.
          labelSelector:
            matchLabels: {app.kubernetes.io/name: comity}
      # All pods of a StatefulSet mount the same Secret. This step keeps the other nodes' private keys out of the node.
      initContainers:
        - name: secrets
          image: localhost/comity:0.10.0
          command:
            - sh
            - -ec
            - |
              umask 077
              cd /all-secrets
              cp -f ca.crt cluster.key users.acl encryption.key /secrets
              if [ -e revoked.crl ]; then cp -f revoked.crl /secrets; fi
              ln -sf /expectations/expect-data /expectations/expect-backup /secrets
              cp -f "$POD.crt" /secrets/node.crt
              cp -f "$POD.key" /secrets/node.key
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          resources:
            requests: {memory: 64Mi}
            limits: {memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: all-secrets, mountPath: /all-secrets, readOnly: true}
            - {name: secrets, mountPath: /secrets}
      containers:
        - name: comity
          image: localhost/comity:0.10.0
          command:
            - sh
            - -ec
            - |
              member() { echo "$1=$2.comity-nodes:6479/$2.comity-nodes:6379"; }
              node=$((${POD##*-} + 1))
              members="$(member 1 comity-0),$(member 2 comity-1),$(member 3 comity-2)"
              if [ -e "/join/$POD" ]; then
                export COMITY_JOIN_TOKEN="$(cat "/join/$POD")"
              fi
              if [ "$node" -le 3 ]; then
                exec comity serve --node "$node" --members "$members"
              fi
              exec comity serve --node "$node" --joining --members "$members,$(member "$node" "$POD")"
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The rest of the memory limit is for large requests, exports and the page cache. Change both together.
            - {name: COMITY_MEMORY_BYTES, value: 1GiB}
            - {name: COMITY_SECRETS, value: /secrets}
            - {name: COMITY_ENCRYPTION_KEY, value: "file:/secrets/encryption.key"}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: peer, containerPort: 6479}
            - {name: admin, containerPort: 6579}
          startupProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: "/readyz?caught-up", port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:  # Not /readyz: a restart does not help a node that has no quorum.
            httpGet: {path: /livez, port: admin, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:  # The Service sends new connections until kube-proxy has removed the pod.
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: "1", memory: 1536Mi}
            limits: {memory: 1536Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}  # claim name
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: expectations, mountPath: /expectations, readOnly: true}
            - {name: join, mountPath: /join, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}  # For `redis-cli --rdb`.
        - name: join  # The join token of a pod that is being added, under the pod's name.
          secret: {secretName: comity-join, optional: true, defaultMode: 288}
        - name: expectations  # `create_secrets.py --installed` adds these files while the pods run.
          secret:
            secretName: comity-nodes
            optional: true
            defaultMode: 288
            items: [{key: expect-data, path: expect-data}, {key: expect-backup, path: expect-backup}]
        - name: all-secrets
          secret: {secretName: comity-nodes, defaultMode: 288}  # 0440
        - name: secrets
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    # A restore gets new volumes by changing each line that is marked like this one.
    - metadata:
        name: data  # claim name
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
