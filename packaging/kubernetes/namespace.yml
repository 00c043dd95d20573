# Separate from cairn.yml, because deleting a namespace deletes its volume claims.
apiVersion: v1
kind: Namespace
metadata:
  name: cairn
  labels: { pod-security.kubernetes.io/enforce: restricted }
