# Build the base image first, in DIDA's source directory: docker build --tag dida .
FROM dida
USER root
RUN pip install --no-cache-dir 'celery>=5.5'
USER 1000
WORKDIR /app
COPY dida.toml .
COPY shop shop
CMD ["worker"]
