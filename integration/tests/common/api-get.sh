# Sends a GET request for the API path $1 with the credentials of the kubeconfig $0.
cache=/run/api-get
if [ ! "$cache/server" -nt "$0" ]; then
  mkdir -p $cache
  field() { KUBECONFIG=$0 k3s kubectl config view --raw --minify -o jsonpath="{$1}"; }
  field '.clusters[0].cluster.certificate-authority-data' | base64 -d > $cache/ca
  field '.users[0].user.client-certificate-data' | base64 -d > $cache/cert
  field '.users[0].user.client-key-data' | base64 -d > $cache/key
  field '.clusters[0].cluster.server' > $cache/server
fi
cd $cache || exit
exec curl -fsS --connect-timeout 2 --max-time 10 --cacert ca --cert ./cert --key key "$(cat server)$1"
