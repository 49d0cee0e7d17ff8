# A Deployment with its configuration, autoscaler and budget, through a rollout and a change of size.
{apiVersion: v1, kind: ConfigMap, metadata: {name: web}, data: {greeting: hello}, binaryData: {logo: /w==}}
---
{apiVersion: v1, kind: Secret, metadata: {name: web}, stringData: {password: sesame}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  annotations: {copepod.io/auto-rollback: "true", copepod.io/roll-on-change: "true", copepod.io/max-unready-seconds: "30"}
spec:
  replicas: 2
  minReadySeconds: 1
  revisionHistoryLimit: 1
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 25%}}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: c
          image: web:1
          envFrom: [{secretRef: {name: web}}]
          resources: {requests: {cpu: 100m, memory: 10Mi}}
          volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, configMap: {name: web}}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web, annotations: {copepod.io/scrape: "80"}}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 5
  metrics:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
    - {type: Pods, pods: {metric: {name: load}, target: {type: AverageValue, averageValue: "10"}}}
    - {type: External, external: {metric: {name: queue}, target: {type: Value, value: "10"}}}
  behavior:
    scaleUp: {stabilizationWindowSeconds: 0, policies: [{type: Percent, value: 100, periodSeconds: 15}]}
    scaleDown: {policies: [{type: Pods, value: 1, periodSeconds: 15}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {selector: {matchLabels: {app: web}}, maxUnavailable: 50%}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: web}, data: {greeting: bye}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 1, strategy: {type: Recreate, rollingUpdate: null}}}
