FROM python:3.13
COPY --chmod=644 shop.py /app/
CMD ["python", "/app/shop.py"]
