# The workers of an application. Its image has DIDA installed, and a dida.toml in its working directory.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dida-worker
spec:
  replicas: 2
  strategy:
    # An old worker stops only when a new one is ready, so a broken image replaces none.
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: dida-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dida-worker
    spec:
      # Otherwise Kubernetes sets DIDA_* variables for Services whose names begin with "dida".
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Running tasks get an hour, and the worker needs a moment more to end. Raise this for longer tasks.
      terminationGracePeriodSeconds: 3720
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: registry.example.com/shop:1
          # If your image lacks tini, begin with dida.
          command: [tini, --, dida, worker, --processes, "2", --probe-port, "8081"]
          env:
            - name: DIDA_URL
              value: dida-0.dida,dida-1.dida,dida-2.dida
            - name: DIDA_TOKEN
              valueFrom:
                secretKeyRef: {name: dida, key: DIDA_WORKER_TOKEN}
          ports:
            - {name: probes, containerPort: 8081}
          startupProbe:
            httpGet: {path: /healthz, port: probes}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
