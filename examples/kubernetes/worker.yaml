apiVersion: apps/v1
kind: Deployment
metadata: {name: mailer}
spec:
  selector: {matchLabels: {app: mailer}}
  template:
    metadata: {labels: {app: mailer}}
    spec:
      # Longer than --grace, so that the worker can requeue its unfinished tasks before SIGKILL.
      terminationGracePeriodSeconds: 75
      containers:
        - name: worker
          image: dss-node:0.5.0 # it includes the SDK
          command: [dss, worker, "mailer:worker", "--health=:8080"]
          # In a rollout, running tasks get a minute to finish. Longer ones start again on a new
          # worker, without using up an attempt.
          args: [--grace=60, --requeue-on-shutdown]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          ports: [{name: health, containerPort: 8080}]
          # Allow five minutes for importing the application.
          startupProbe:
            {httpGet: {path: /livez, port: health}, periodSeconds: 2, failureThreshold: 150}
          # A rollout stops an old worker only when a new one has reached its queues.
          readinessProbe: {httpGet: {path: /readyz, port: health}, timeoutSeconds: 5}
          livenessProbe:
            {httpGet: {path: /livez, port: health}, timeoutSeconds: 5, failureThreshold: 6}
          envFrom: [{secretRef: {name: mailer}}]
          workingDir: /app
          volumeMounts: [{name: code, mountPath: /app}]
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes: [{name: code, configMap: {name: mailer-code}}]
