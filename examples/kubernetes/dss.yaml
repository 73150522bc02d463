apiVersion: dss.io/v1alpha1
kind: DSSCluster
metadata: {name: shop}
spec:
  queue: {partitions: 4}
  monitoring:
    prometheus: {enabled: false}
    grafana: {enabled: false}
---
apiVersion: dss.io/v1alpha1
kind: DSSQueue
metadata: {name: mail}
spec:
  cluster: shop
  queueName: mail/outgoing
  settings:
    rate: {count: 300, perMs: 60000}
---
apiVersion: dss.io/v1alpha1
kind: DSSUser
metadata: {name: mailer}
spec:
  cluster: shop
  allow:
    - {actions: [queue.send, queue.receive], prefixes: [mail/]}
  rotation: {overlapSeconds: 30}
