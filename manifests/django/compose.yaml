# The example of docs/guide/django.md.
name: shop

x-app: &app
  build: .
  image: shop-app
  environment:
    HOST: ${HOST:?}
    SECRET_KEY: ${SECRET_KEY:?}
    DATABASE_PASSWORD: ${DATABASE_PASSWORD:?}
    GREETING: ${GREETING:-Hello}
  depends_on:
    migrate: {condition: service_completed_successfully}

services:
  nginx:
    image: nginx:stable
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro", "uploads:/uploads:ro"]
    stop_signal: SIGQUIT
    depends_on: [web]
    x-copepod: {host: "${HOST:?}", port: 80}
    deploy:
      update_config: {failure_action: rollback}

  web:
    <<: *app
    command: gunicorn --bind 0.0.0.0:8000 --threads 4 shop.wsgi
    volumes: ["uploads:/uploads"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://localhost:8000/health')"]
      interval: 10s
      start_period: 15s
    deploy:
      # Two versions can write uploads at once, so the new one starts first.
      update_config: {order: start-first, failure_action: rollback}

  worker:
    <<: *app
    command: python manage.py work
    volumes: ["uploads:/uploads:ro"]
    deploy:
      update_config: {failure_action: rollback}

  cleanup:
    <<: *app
    command: python manage.py cleanup
    volumes: ["uploads:/uploads"]
    x-copepod: {schedule: "30 2 * * *"}

  migrate:
    <<: *app
    command: python manage.py migrate --noinput
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:17
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD: "${DATABASE_PASSWORD:?}"}
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1 -U shop, interval: 10s}

volumes:
  db:
  uploads:
