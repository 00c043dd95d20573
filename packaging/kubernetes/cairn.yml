# Three members; see docs/guides/kubernetes.md. Nothing here founds a cluster: a pod with an empty volume can only join.
apiVersion: v1
kind: Service
metadata: { name: cairn-peers, namespace: cairn }
spec:
  clusterIP: None
  # Readiness needs a quorum, so members must resolve each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: cairn }
  ports: [{ name: api, port: 7400, targetPort: api }]
---
apiVersion: v1
kind: Service
metadata: { name: cairn, namespace: cairn }
spec:
  selector: { app.kubernetes.io/name: cairn }
  ports: [{ name: api, port: 7400, targetPort: api }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: cairn, namespace: cairn }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: cairn }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: cairn, namespace: cairn }
spec:
  replicas: 3
  serviceName: cairn-peers
  # After a full outage, an ordered start would wait forever for pod 0, which has no quorum alone.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: cairn }
  template:
    metadata:
      labels: { app.kubernetes.io/name: cairn }
    spec:
      # Service links would add CAIRN_* variables, the prefix from which the node reads its options.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: cairn }
      securityContext:
        runAsNonRoot: true
        # The image names its user, and the kubelet can verify runAsNonRoot only for a number.
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        # The default would open the data files to the group at every mount.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: cairn
          image: cairn:local
          command: [cairn]
          args:
            - start
            - --role=server
            - --listen=0.0.0.0:7400
            - --advertise=$(POD_NAME).cairn-peers.cairn.svc:7400
            - --join=cairn-0.cairn-peers.cairn.svc:7400
            - --join=cairn-1.cairn-peers.cairn.svc:7400
            - --join=cairn-2.cairn-peers.cairn.svc:7400
            - --tls-cert=/etc/cairn/cairn.pem
            - --tls-key=/etc/cairn/cairn.key
            - --sealing-key=/etc/cairn/sealing-key
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # A subdirectory, because the volume's top directory belongs to root and contains lost+found.
            - { name: CAIRN_DATA_DIR, value: /var/lib/cairn/data }
            # Variables, so that commands under `kubectl exec` use them too.
            - { name: CAIRN_TLS_CA, value: /etc/cairn/ca.pem }
            - { name: CAIRN_TOKEN_FILE, value: /etc/cairn/token }
          ports: [{ name: api, containerPort: 7400 }]
          # A new node answers only after it has joined. It gets ten minutes.
          startupProbe:
            httpGet: { scheme: HTTPS, port: api, path: /livez }
            periodSeconds: 5
            timeoutSeconds: 2
            failureThreshold: 120
          # Passes while the node answers: a restart does not restore a quorum.
          livenessProbe:
            httpGet: { scheme: HTTPS, port: api, path: /livez }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { scheme: HTTPS, port: api, path: /readyz }
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 2
          # No CPU limit: throttling delays heartbeats.
          resources:
            requests: { cpu: 500m, memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/cairn }
            - { name: credentials, mountPath: /etc/cairn, readOnly: true }
      volumes:
        - name: credentials
          # 288 is 0440: the files belong to root and to fsGroup.
          secret: { secretName: cairn, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata: { name: data }
      # Keep it equal to the claim in once/init.yml.
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
