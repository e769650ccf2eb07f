# One machine of a DIDA cluster. compose.yaml shows how to start it.
FROM python:3.13-slim
COPY . /src
RUN pip install --no-cache-dir '/src[tls]' && rm -r /src \
    && useradd --create-home --home-dir /var/lib/dida dida \
    && install --directory --owner dida --mode 700 /run/invitation
USER dida
# The machine's key, its records, its logs and the environments of deployments are all here.
WORKDIR /var/lib/dida
VOLUME /var/lib/dida
EXPOSE 2000 4001-4002 5001 8080 10000
ENTRYPOINT ["dida"]
CMD ["up"]
