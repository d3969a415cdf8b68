{{- if and (gt (int .Values.replicas) 1) (not .Values.sharedDatabase) }}
{{- fail "more than one replica needs sharedDatabase=true: with SQLite, each pod would have its own events" }}
{{- end }}
{{- $objects := .Values.objects | default dict }}
{{- if and (gt (int .Values.replicas) 1) (not (or $objects.location $objects.claimName)) }}
{{- fail "more than one replica needs a shared object store, or a pod cannot use the checkpoints of another, and large responses fill the database: set the value objects.location to s3://BUCKET, or objects.claimName to a ReadWriteMany claim" }}
{{- end }}
{{- if and $objects.location (or $objects.claimName (not (hasPrefix "s3://" $objects.location))) }}
{{- fail "objects.location must be s3://BUCKET: for a shared directory, set only objects.claimName" }}
{{- end }}
{{- $repository := required "set image.repository to where you pushed the image" .Values.image.repository }}
{{- $scheme := empty .Values.admin.tlsSecretName | ternary "HTTP" "HTTPS" }}
{{- $tls := dict }}
{{- range $name, $listener := pick .Values "intake" "admin" }}
{{- with $listener.tlsSecretName }}{{ $_ := set $tls $name . }}{{ end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "forebay.name" $ }}
  labels: {{- include "forebay.labels" $ | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "forebay.name" $ }}-pods
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "forebay.selector" $ | nindent 6 }}
  template:
    metadata:
      labels: {{- include "forebay.labels" $ | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum .Values.config)) .Values.podAnnotations | toJson }}
    spec:
      automountServiceAccountToken: false
      # Service links would add FOREBAY_* variables, which the host reads as settings.
      enableServiceLinks: false
      # A write may take 900 s before the timeout begins, and a slow refresh of a token 130 s beyond it.
      terminationGracePeriodSeconds: {{ add .Values.shutdownTimeoutSeconds 1035 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity: {{ toJson .Values.affinity }}
      containers:
        - name: forebay
          image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          args: [serve, --data, /var/lib/forebay, --secrets, /etc/forebay/secrets, --wait-for-database]
          env:
            - { name: FOREBAY_CONFIG, value: /etc/forebay/config/forebay.toml }
            - { name: FOREBAY_SHUTDOWN_TIMEOUT_SECONDS, value: {{ quote .Values.shutdownTimeoutSeconds }} }
            - name: FOREBAY_ADMIN_TOKEN
              valueFrom:
                secretKeyRef: { name: {{ quote .Values.secretName }}, key: admin.token }
            {{- if .Values.sharedDatabase }}
            - name: FOREBAY_DATABASE_URL
              valueFrom:
                secretKeyRef: { name: {{ quote .Values.secretName }}, key: database.url }
            {{- end }}
            {{- if $objects.location }}
            - { name: FOREBAY_OBJECTS_LOCATION, value: {{ quote $objects.location }} }
            {{- if not (contains "credentials=role" $objects.location) }}
            {{- range list "access_key_id" "secret_access_key" }}
            - name: FOREBAY_OBJECTS_{{ upper . }}
              valueFrom:
                secretKeyRef: { name: {{ quote $.Values.secretName }}, key: objects.{{ . }} }
            {{- end }}
            {{- end }}
            {{- else if $objects.claimName }}
            - { name: FOREBAY_OBJECTS_LOCATION, value: /var/lib/forebay-objects }
            {{- end }}
            {{- range $name, $_ := $tls }}
            - { name: FOREBAY_{{ upper $name }}_TLS_CERT_FILE, value: /etc/forebay/{{ $name }}-tls/tls.crt }
            - { name: FOREBAY_{{ upper $name }}_TLS_KEY_FILE, value: /etc/forebay/{{ $name }}-tls/tls.key }
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: intake, containerPort: 8080 }
            - { name: admin, containerPort: 8081 }
          # The admin listener answers only after migrations, which must not be cut short. This allows half an hour for
          # them, after an hour's wait for the database.
          startupProbe:
            httpGet: { path: /healthz, port: admin, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 2700
          livenessProbe:
            httpGet: { path: /healthz, port: admin, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- if eq .Values.readiness "readyz" }}
            httpGet: { path: /readyz, port: admin, scheme: {{ $scheme }} }
            {{- else }}
            tcpSocket: { port: intake }
            # The port opens shortly before intake serves it.
            successThreshold: 2
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # Keeps accepting webhooks until load balancers have dropped the pod.
            preStop:
              exec: { command: [sleep, "5"] }
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/forebay }
            {{- if $objects.claimName }}
            - { name: objects, mountPath: /var/lib/forebay-objects }
            {{- end }}
            - { name: tmp, mountPath: /tmp }
            - { name: config, mountPath: /etc/forebay/config }
            - { name: secrets, mountPath: /etc/forebay/secrets }
            {{- range $name, $_ := $tls }}
            - { name: {{ $name }}-tls, mountPath: /etc/forebay/{{ $name }}-tls }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- with $objects.claimName }}
        - name: objects
          persistentVolumeClaim: { claimName: {{ quote . }} }
        {{- end }}
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: { name: {{ include "forebay.name" $ }} }
        - name: secrets
          secret: { secretName: {{ quote .Values.secretName }}, defaultMode: 0440 }
        {{- range $name, $secret := $tls }}
        - name: {{ $name }}-tls
          secret: { secretName: {{ quote $secret }}, defaultMode: 0440 }
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote .Values.storage.size }} }
