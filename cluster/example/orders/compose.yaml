# The application before its conversion to bundle.toml. See docs/guides/deploy-containers.md.
services:
  web:
    image: nginx:1.27
    ports: ["8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [app]
  app:
    image: orders:1.0
    environment:
      CITY: ${CITY:-Oslo}
      PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    depends_on: [cache]
    mem_limit: 256m
    cpus: 0.5
  cache:
    image: redis:7
    command: redis-server --appendonly yes --requirepass ${PASSWORD}
    volumes: ["data:/data"]
volumes:
  data:
secrets:
  password:
    environment: PASSWORD
