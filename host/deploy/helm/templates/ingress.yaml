{{- if .Values.ingress.host }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "forebay.name" $ }}
  labels: {{- include "forebay.labels" $ | nindent 4 }}
  annotations: {{ toJson .Values.ingress.annotations }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with .Values.ingress.tlsSecretName }}
  tls:
    - secretName: {{ quote . }}
      hosts: [{{ quote $.Values.ingress.host }}]
  {{- end }}
  rules:
    - host: {{ quote .Values.ingress.host }}
      http:
        paths:
          {{- range list "/in" "/callbacks" "/connect" "/runs" }}
          - path: {{ . }}
            pathType: Prefix
            backend:
              service:
                name: {{ include "forebay.name" $ }}-intake
                port: { name: intake }
          {{- end }}
{{- end }}
