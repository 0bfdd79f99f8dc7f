# Prints a line for each security fix that the host's package manager could install.
if command -v apt-get > /dev/null; then
  apt-get -qq update >&2
  plan=$(apt-get --simulate dist-upgrade)
  echo "$plan" | sed -n '/^Inst .*(.*[Ss]ecurity/p'
else
  # The exit code 100 reports available updates.
  updates=$(dnf -qy check-update --security) || [ $? = 100 ]
  echo "$updates" | sed -En '/^\S+\.(noarch|x86_64)\s/p'
fi
