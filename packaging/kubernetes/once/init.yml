# Founds the cluster on the volume of pod 0. Create it once, before cairn.yml: on an empty volume it founds another cluster.
# It has its own directory so that `kubectl apply -f packaging/kubernetes` leaves it out.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The StatefulSet uses an existing claim of this name.
  name: data-cairn-0
  namespace: cairn
  labels: { app.kubernetes.io/name: cairn }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 10Gi }
---
apiVersion: batch/v1
kind: Job
metadata: { name: cairn-init, namespace: cairn }
spec:
  backoffLimit: 0
  template:
    metadata:
      # The Services and the disruption budget must not select this pod.
      labels: { app.kubernetes.io/name: cairn-init }
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: cairn
          image: cairn:local
          command: [cairn]
          args: [init]
          env: [{ name: CAIRN_DATA_DIR, value: /var/lib/cairn/data }]
          # A member's resources, because a local volume ties pod 0 to the node that runs this Job.
          resources:
            requests: { cpu: 500m, memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts: [{ name: data, mountPath: /var/lib/cairn }]
      volumes:
        - name: data
          persistentVolumeClaim: { claimName: data-cairn-0 }
