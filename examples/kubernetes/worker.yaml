apiVersion: apps/v1
kind: Deployment
metadata: {name: mailer}
spec:
  selector: {matchLabels: {app: mailer}}
  template:
    metadata: {labels: {app: mailer}}
    spec:
      containers:
        - name: worker
          image: dss-node:0.3.0 # it includes the SDK
          command: [dss, worker, "mailer:worker"]
          envFrom: [{secretRef: {name: mailer}}]
          workingDir: /app
          volumeMounts: [{name: code, mountPath: /app}]
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes: [{name: code, configMap: {name: mailer-code}}]
