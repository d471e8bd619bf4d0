# Adds a host name with HTTPS: shoal stack deploy -c compose.yaml -c https.yaml shop
services:
  web:
    deploy:
      labels:
        shoal.route: ${SHOP_HOST:?set it to the shop's host name}:80
