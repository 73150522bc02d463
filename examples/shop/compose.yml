# The shop with one DSS container: docker compose -f examples/shop/compose.yml up --build
name: shop

x-shop: &shop
  build: {context: ../.., dockerfile: examples/shop/Dockerfile}
  environment:
    DSS_ENDPOINTS: http://dss:8001
    HOME: /tmp
  depends_on:
    dss: {condition: service_healthy}
  restart: unless-stopped

services:
  dss:
    build: {context: ../.., dockerfile: docker/node.Dockerfile}
    # Only this project's containers and the host can reach the port, so it needs no bearer tokens.
    command: [serve, --no-auth]
    ports: ["127.0.0.1:${DSS_PORT:-8001}:8001"]
    volumes: [dss:/data]
    mem_limit: 512m
    restart: unless-stopped

  web:
    <<: *shop
    command: [gunicorn, --threads=4, --bind=0.0.0.0:8080, examples.shop.wsgi]
    ports: ["127.0.0.1:${SHOP_PORT:-8080}:8080"]

  worker:
    <<: *shop
    command: [celery, -A, examples.shop.tasks, worker, --beat, --concurrency=2, --loglevel=INFO]

volumes:
  dss:
