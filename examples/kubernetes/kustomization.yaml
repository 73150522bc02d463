# With the operator installed, run: kubectl apply -k examples/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [dss.yaml, worker.yaml]
configMapGenerator:
  - {name: mailer-code, files: [mailer.py]}
