FROM python:3.13
WORKDIR /app
COPY --chmod=755 . .
CMD ["python", "shop.py"]
