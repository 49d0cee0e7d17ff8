FROM docker.io/library/debian:12-slim
RUN apt-get update && apt-get install -y busybox postgresql-client
COPY shop /usr/local/bin/
COPY VERSION schema.sql /app/
CMD ["shop", "serve"]
