# Upgrades real packages from Debian 12's main suite to its security suite, and rolls them back.
# Runs in a disposable root file system with the `manager` binary.
set -eEu
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
export DEBIAN_FRONTEND=noninteractive
printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d

printf 'Package: *\nPin: release n=bookworm\nPin-Priority: 1001\n' > /etc/apt/preferences.d/main
apt-get -qq update
apt-get -qq --allow-downgrades dist-upgrade > /dev/null
apt-get -qq --no-install-recommends install apache2 bind9 bind9-dnsutils curl nginx openssh-server rsync sudo \
  php8.2-{bcmath,bz2,cli,curl,gd,gmp,mbstring,mysql,pgsql,sqlite3,xml,zip} > /dev/null
rm /etc/apt/preferences.d/main
apt-get clean
echo '# edited' >> /etc/apache2/apache2.conf

run() { printf '"%016d"' $1 | manager apt $2 > /dev/null; }
state() { dpkg-query -W -f '${Package} ${Version} ${Status}\n' | grep -v config-files; apt-mark showauto; }
verify() { diff <(dpkg --audit; dpkg --verify) - <<< '??5?????? c /etc/apache2/apache2.conf'; }

state > /before
run 1 update
upgraded=$(state | diff /before - | grep -c '^<')
echo "upgraded $upgraded packages"
[ $upgraded -ge 50 ]

apt-get clean
printf '"%016d"' 1 | unshare --net manager apt rollback > /dev/null
state | diff /before -
verify

run 2 update
verify
