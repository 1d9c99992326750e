# Has the Prometheus operator scrape the servers, by a token that may only read:
#   flowfabric token new metrics --allow read --file token      # then update the secret `flowfabric`
#   kubectl create -n flowfabric secret generic flowfabric-metrics --from-literal=token=SECRET_SHOWN_BY_IT
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: flowfabric-server
spec:
  selector:
    matchLabels: { app: flowfabric-server }
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      # Else the pod's namespace replaces the label of that name in the metrics of workers.
      honorLabels: true
      authorization:
        credentials: { name: flowfabric-metrics, key: token }
