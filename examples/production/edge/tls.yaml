# The certificate of stack.yaml.
tls:
  stores:
    default:
      defaultCertificate:
        certFile: /run/secrets/cert
        keyFile: /run/secrets/key
