apiVersion: v1
kind: Service
metadata:
  name: {{ include "forebay.name" $ }}-pods
  labels: {{- include "forebay.labels" $ | nindent 4 }}
spec:
  clusterIP: None
  # Lets Prometheus and operators reach an unready host.
  publishNotReadyAddresses: true
  selector: {{- include "forebay.selector" $ | nindent 4 }}
  ports:
    - { name: admin, port: 8081 }
{{- range $name, $listener := pick .Values "intake" "admin" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "forebay.name" $ }}-{{ $name }}
  labels: {{- include "forebay.labels" $ | nindent 4 }}
  annotations: {{ toJson $listener.annotations }}
spec:
  type: {{ $listener.serviceType }}
  # Kubernetes drops a terminating pod, but the only host still serves while it waits for its last writes.
  publishNotReadyAddresses: {{ eq (int $.Values.replicas) 1 }}
  selector: {{- include "forebay.selector" $ | nindent 4 }}
  ports:
    - name: {{ $name }}
      port: {{ $listener.port }}
      targetPort: {{ $name }}
      appProtocol: {{ empty $listener.tlsSecretName | ternary "http" "https" }}
{{- end }}
