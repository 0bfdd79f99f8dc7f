# Packaged with smartup, for `kubectl apply`. `smartup enable-updates` ignores a file that starts with this line.
#
# Without maintenance windows, updates start immediately and can reboot nodes at any time. To add a window, replace [] with:
#   [{schedule: "0 1 * * 1-5", duration: 1h30m, timeZone: Europe/Berlin}]
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata:
  name: default
  namespace: vz-maintenance-operator
spec:
  maintenanceWindows: []
