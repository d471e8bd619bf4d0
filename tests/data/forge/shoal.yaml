services:
  proxy:
    ports: !reset []
    deploy:
      labels: {shoal.route: "forge.test:80"}
