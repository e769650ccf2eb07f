# The image of DIDA's servers, and a base for applications. It needs BuildKit. See docs/reference/clusters.md.
FROM python:3.13-slim
# An init passes on a stop that comes while Python is still starting.
RUN command -v tini || (apt-get update && apt-get install --yes --no-install-recommends tini && rm -r /var/lib/apt/lists/*)
RUN --mount=target=/src,rw \
    pip install --no-cache-dir --require-hashes -r /src/requirements/image.lock \
    && pip install --no-cache-dir --no-index --no-build-isolation '/src[tls,s3]'
# This appends ~/.local to sys.path, since PYTHONUSERBASE below would hide the libraries that an image has there.
RUN --mount=target=/src \
    cp /src/tools/image/*_dida_image.* "$(python -c 'import site; print(site.getsitepackages()[0])')"
# This writes Twisted's plugin cache, which the user below cannot do.
RUN twistd --help > /dev/null
# Existing volumes belong to user 1000.
RUN useradd --uid 1000 --create-home --home-dir /var/lib/dida dida \
    && install --directory --owner dida /opt/python
# A volume for backups that is mounted here gets this owner. Anywhere else it would belong to root.
RUN install --directory --owner dida --mode 700 /var/backups/dida
# Without root, pip installs here. Its usual place is in the volume, which would outlive a rebuilt image.
ENV PYTHONUSERBASE=/opt/python PATH=$PATH:/opt/python/bin
USER 1000
# A server keeps its keys and records here. An application's image must change to WORKDIR /app.
WORKDIR /var/lib/dida
VOLUME /var/lib/dida
EXPOSE 2000 4001-4002 5001 8080-8081 10000-10001
ENTRYPOINT ["tini", "--", "dida"]
CMD ["server"]
