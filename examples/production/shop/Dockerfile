FROM python:3.13-slim
RUN pip install --no-cache-dir 'psycopg[binary]==3.2.*'
COPY api.py /
USER nobody
CMD ["python3", "/api.py"]
