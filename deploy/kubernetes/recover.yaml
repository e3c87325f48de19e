# Creates a new cluster from the only surviving volume. docs/reference/kubernetes.md has the steps. Fill in
# YOUR_IMAGE, LOST_SEATS (such as 1,2) and SURVIVOR (such as tollkeeper-2).
apiVersion: v1
kind: Pod
metadata: {name: recover}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: recover
      image: YOUR_IMAGE
      args: [cluster, recover, --data=/volume/data, "--lost=LOST_SEATS"]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts: [{name: volume, mountPath: /volume}]
  volumes:
    - {name: volume, persistentVolumeClaim: {claimName: data-SURVIVOR}}
