{{/* Prefix of all object names. A StatefulSet's name may have 52 characters. */}}
{{- define "forebay.name" -}}
{{ contains "forebay" .Release.Name | ternary .Release.Name (print .Release.Name "-forebay") | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "forebay.selector" -}}
app.kubernetes.io/name: forebay
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "forebay.labels" -}}
{{ include "forebay.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
