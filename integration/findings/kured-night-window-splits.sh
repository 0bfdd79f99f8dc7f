#!/usr/bin/env bash
# In kured and system-upgrade-controller, Friday 22:00 to 02:00 includes early Friday but not early Saturday.
#
# kured's `--reboot-days=fri --start-time=22:00 --end-time=02:00` looks like a single night, from Friday
# evening to Saturday morning. The window is actually two periods of the same calendar day: 00:00 to 02:00,
# and 22:00 to 24:00. Reboots therefore start a night early, and reboots that were expected after midnight
# wait for a week. system-upgrade-controller evaluates the `window` of a Plan (upgrade.cattle.io/v1: days,
# startTime, endTime) with the same package. In contrast, a cron expression with a duration, as in brupop and
# other tools, covers the single night. As a workaround, specify both days with two windows, or do not let the
# window cross midnight.
#
# Seen with github.com/kubereboot/kured v1.13.1, which system-upgrade-controller 0.16 uses:
#   Friday 01:00: open
#   Friday 12:00: shut
#   Friday 23:00: open
#   Saturday 01:00: shut
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'GO'
package main

import (
	"fmt"
	"log"
	"time"

	"github.com/kubereboot/kured/pkg/timewindow"
)

func main() {
	night, err := timewindow.New([]string{"fri"}, "22:00", "02:00", "UTC")
	if err != nil {
		log.Fatal(err)
	}
	// 2026-12-18 is a Friday
	for _, at := range []string{"2026-12-18T01:00:00Z", "2026-12-18T12:00:00Z", "2026-12-18T23:00:00Z", "2026-12-19T01:00:00Z"} {
		when, err := time.Parse(time.RFC3339, at)
		if err != nil {
			log.Fatal(err)
		}
		state := "shut"
		if night.Contains(when) {
			state = "open"
		}
		fmt.Println(when.Format("Monday 15:04")+":", state)
	}
}
GO
{
    go mod init finding
    go get github.com/kubereboot/kured/pkg/timewindow@v1.13.1
    go build -o finding .
} > build.log 2>&1 || { cat build.log >&2; exit 1; }
seen=$(./finding)
echo "$seen"
[ "$seen" = "Friday 01:00: open
Friday 12:00: shut
Friday 23:00: open
Saturday 01:00: shut" ] || { echo "that has changed" >&2; exit 1; }
