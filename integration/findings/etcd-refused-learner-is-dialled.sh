#!/usr/bin/env bash
# After a restart, every etcd member dials each refused learner about ten times per second until log compaction.
#
# etcd accepts one learner at a time. If two servers join at once, the second server repeats its request. k3s
# retries every second. Each refusal leaves an entry in the Raft log. Since 3.7, a restarted member replays
# these entries without validation, and then dials the address of each refused learner as a peer. (3.6.17
# validates the entries and does not dial.) The address belongs to no member, or to the member that was
# admitted later, which rejects each request with "ignored streaming request; ID mismatch". Three refusals and
# a restart of all members cost a third of a CPU core on each member, and cause elections on small machines.
# The member list does not show the refused learners. The dialing stops at the first restart after another
# 10,000 entries, when a snapshot has replaced the log. As a workaround, add a learner only if the member list
# contains no learner.
#
# Seen with etcd 3.7.4:
#   second learner: etcdserver: too many learner members in cluster
#   connections to it before a restart: none
#   connections to it after a restart: many
#   in the members' list: no
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
etcd=${1:-v3.7.4}

cat > main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

func listen() net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	return l
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func start(peer, client url.URL) (*embed.Etcd, *clientv3.Client) {
	config := embed.NewConfig()
	config.Dir, config.LogLevel = "data", "fatal"
	config.ListenPeerUrls, config.AdvertisePeerUrls = []url.URL{peer}, []url.URL{peer}
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{client}, []url.URL{client}
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	etcd, err := embed.StartEtcd(config)
	check(err)
	<-etcd.Server.ReadyNotify()
	return etcd, v3client.New(etcd.Server)
}

func main() {
	free := func() url.URL {
		l := listen()
		defer l.Close()
		return url.URL{Scheme: "http", Host: l.Addr().String()}
	}
	peer, client := free(), free()
	refused := listen()
	var dialled atomic.Int64
	go func() {
		for {
			connection, err := refused.Accept()
			check(err)
			dialled.Add(1)
			connection.Close()
		}
	}()
	connections := func() string {
		dialled.Store(0)
		time.Sleep(3 * time.Second)
		switch n := dialled.Load(); {
		case n == 0:
			return "none"
		case n > 10:
			return "many"
		default:
			return fmt.Sprint(n)
		}
	}

	etcd, members := start(peer, client)
	first := free()
	_, err := members.MemberAddAsLearner(context.Background(), []string{first.String()})
	check(err)
	url := "http://" + refused.Addr().String()
	_, err = members.MemberAddAsLearner(context.Background(), []string{url})
	fmt.Println("second learner:", err)
	fmt.Println("connections to it before a restart:", connections())
	etcd.Close()
	_, members = start(peer, client)
	fmt.Println("connections to it after a restart:", connections())
	list, err := members.MemberList(context.Background())
	check(err)
	in := "no"
	for _, member := range list.Members {
		if strings.Join(member.PeerURLs, "") == url {
			in = "yes"
		}
	}
	fmt.Println("in the members' list:", in)
}
GO
{
    go mod init finding
    go get "go.etcd.io/etcd/server/v3@$etcd" "go.etcd.io/etcd/client/v3@$etcd"
    go mod tidy
    go build -o finding .
} > build.log 2>&1 || { cat build.log >&2; exit 1; }
seen=$(./finding 2> errors) || { cat errors >&2; exit 1; }
echo "$seen"
[ "$seen" = "second learner: etcdserver: too many learner members in cluster
connections to it before a restart: none
connections to it after a restart: many
in the members' list: no" ] || { echo "that has changed" >&2; exit 1; }
