# Three DIDA servers. docs/reference/clusters.md explains how to create the Secret and the images.
apiVersion: v1
kind: Service
metadata:
  name: dida
spec:
  clusterIP: None
  # The servers must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: dida-server
  ports:
    - {name: scheduler, port: 2000}
    - {name: storage, port: 5001}
    - {name: https, port: 8080}
    - {name: pcs, port: 10000}
    - {name: founding, port: 10001}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: dida
data:
  # A server sees a change only after its pod has been replaced.
  dida.toml: |
    # The servers' dida.toml, for settings such as blobs and [backup].
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dida
spec:
  serviceName: dida
  replicas: 3
  # The first server founds the cluster only after all the others have answered.
  podManagementPolicy: Parallel
  # A rolling update of Parallel pods goes on while another server is down, which can cost the majority.
  # Replace them one at a time, as in "Update the servers" in docs/reference/clusters.md.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      app.kubernetes.io/name: dida-server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dida-server
    spec:
      # Otherwise Kubernetes sets DIDA_* variables for Services whose names begin with "dida".
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        # The default policy would make the private keys readable by the group at every start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: dida-server
      containers:
        - name: server
          image: registry.example.com/dida:1
          command: [tini, --, dida, server]
          workingDir: /var/lib/dida
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: DIDA_HOST
              value: $(POD_NAME).dida
            - name: DIDA_SERVERS
              value: dida-0.dida,dida-1.dida,dida-2.dida
            - name: DIDA_SERVER_SECRET
              valueFrom:
                secretKeyRef: {name: dida, key: DIDA_SERVER_SECRET}
          ports:
            - {name: probes, containerPort: 10001}
          # The probes ask only about this server, so an outage of the others does not restart it.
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
            requests: {cpu: 500m, memory: 2Gi}
            # The storage node uses up to half of this. Without a limit it would count on half of the machine.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dida}
            - {name: settings, mountPath: /var/lib/dida/dida.toml, subPath: dida.toml}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: settings, configMap: {name: dida}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dida
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: dida-server
