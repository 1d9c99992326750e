# Servers and workers on a Postgres that is there already: `kubectl apply -n flowfabric -f flowfabric.yaml`.
# Change the image, the host of the store, and the app's path. Make the secrets first:
#   flowfabric token new workers --allow read+work --file token >worker-token
#   flowfabric token new admin --allow read+submit+approve+operate --file token
#   kubectl create -n flowfabric secret generic flowfabric --from-file=store-password,token,worker-token
# A new password or token is read from there by itself, about a minute after the secret has changed.
# Approval links and callbacks also take FF_WAITPOINT_HMAC_SECRET and FF_PUBLIC_URL at the servers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flowfabric-server
  labels: { app: flowfabric-server }
spec:
  replicas: 2
  selector:
    matchLabels: { app: flowfabric-server }
  template:
    metadata:
      labels: { app: flowfabric-server }
    spec:
      # Up to 5 s for load balancers to notice, 15 s each for requests, timers and the store.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: server
          image: flowfabric:0.1.0
          args: [serve]
          env:
            - { name: FF_STORE, value: "postgresql://flowfabric@postgres:5432/flowfabric" }
            - { name: FF_PASSWORD_FILE, value: /run/secrets/flowfabric/store-password }
            - { name: FF_API_TOKEN_FILE, value: /run/secrets/flowfabric/token }
          ports:
            - { name: http, containerPort: 9090 }
          # Also while the store is away or brought up to date.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            failureThreshold: 2
            timeoutSeconds: 5
          # The process alone: a restart does not bring a store back.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            initialDelaySeconds: 10
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: 500m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /run/secrets/flowfabric, readOnly: true }
            - { name: scratch, mountPath: /tmp }
      volumes:
        - name: secrets
          # The group may read it, nobody else: other modes are refused.
          secret: { secretName: flowfabric, defaultMode: 0440 }
        - name: scratch
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: flowfabric
spec:
  selector: { app: flowfabric-server }
  ports:
    - { name: http, port: 9090, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flowfabric-server
spec:
  minAvailable: 1
  selector:
    matchLabels: { app: flowfabric-server }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flowfabric-worker
  labels: { app: flowfabric-worker }
spec:
  selector:
    matchLabels: { app: flowfabric-worker }
  template:
    metadata:
      labels: { app: flowfabric-worker }
    spec:
      # The drain timeout, and some more to report. Tasks that have not finished by then go on elsewhere.
      terminationGracePeriodSeconds: 75
      # The pod's first process then reaps the processes that tasks leave behind.
      shareProcessNamespace: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: flowfabric:0.1.0
          args: [worker, /app/app.py, --drain-timeout, 30s, --log-format, json]
          env:
            - { name: FLOWFABRIC_URL, value: "http://flowfabric:9090" }
            - { name: FLOWFABRIC_TOKEN_FILE, value: /run/secrets/flowfabric/token }
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /run/secrets/flowfabric, readOnly: true }
            - { name: scratch, mountPath: /tmp }
      volumes:
        - name: secrets
          # Tasks get neither the password of the store nor the list of all tokens.
          secret: { secretName: flowfabric, defaultMode: 0440, items: [{ key: worker-token, path: token }] }
        - name: scratch
          emptyDir: {}
