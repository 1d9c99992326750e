# As many workers as the waiting work needs. It takes KEDA (https://keda.sh) and a Prometheus that scrapes the servers.
# A worker runs 16 tasks at once by default: `threshold` is how much waiting work each of them is worth.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: flowfabric-worker
spec:
  scaleTargetRef:
    name: flowfabric-worker
  minReplicaCount: 1
  maxReplicaCount: 20
  # Workers that leave hand back what runs longer than their drain timeout: let them stay for a while.
  cooldownPeriod: 300
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          stabilizationWindowSeconds: 300
          policies:
            - { type: Percent, value: 25, periodSeconds: 60 }
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # Every server reports the same store. Running work counts, or workers would leave while they are needed.
        # Runs behind a full limit or in a paused queue count too: leave such tasks out, as by kind!="mail".
        # If this Prometheus scrapes several stores, add the `job` of this one.
        query: sum(max by (lane, kind, state) (ff_executions{state=~"waiting|active"}))
        threshold: "16"
