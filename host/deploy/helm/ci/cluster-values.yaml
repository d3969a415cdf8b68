# Three hosts with TLS that forward GitHub's webhooks. The tests start a host with these values.
image:
  repository: registry.example.com/forebay
sharedDatabase: true
replicas: 3
objects:
  location: s3://forebay-objects?endpoint=https://s3.invalid
readiness: readyz
intake:
  tlsSecretName: hooks-tls
admin:
  tlsSecretName: admin-tls
ingress:
  host: hooks.example.com
  tlsSecretName: hooks-tls
extraEnv:
  - { name: FOREBAY_LOG_FORMAT, value: json }
  - { name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.invalid:4318" }
config: |
  [forward.github]
  verify = "github"
  to = ["app"]

  [destinations.app]
  url = "https://app.invalid/webhooks"
