FROM python:3.13
# A new volume gets the owner of this directory.
RUN mkdir /uploads && chown nobody /uploads
WORKDIR /app
COPY --chmod=755 . .
CMD ["python", "shop.py"]
