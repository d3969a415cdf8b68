image:
  repository: registry.example.com/forebay
