//go:build ignore

// The process in a client pod of fixtures/clients.yaml. Twice per second, the client resolves the name of the Service `web`, and sends
// a request to the address of that Service. Each attempt prints `dns|service START_IN_MILLISECONDS true|false`.
package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const (
	interval = 500 * time.Millisecond
	// Linux repeats a lost SYN after 1 s, so a request survives one lost packet.
	timeout = 2 * time.Second
)

var (
	host, port = os.Getenv("WEB_SERVICE_HOST"), os.Getenv("WEB_SERVICE_PORT")
	client     = http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}}
)

func resolve() bool {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	addresses, err := net.DefaultResolver.LookupHost(ctx, "web")
	return err == nil && slices.Contains(addresses, host)
}

func get() bool {
	response, err := client.Get("http://" + net.JoinHostPort(host, port))
	if err != nil {
		return false
	}

	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// record uses the monotonic clock, which the test shares with all lab hosts.
func record(kind string, attempt func() bool) {
	var start unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &start); err != nil {
		panic(err)
	}

	fmt.Println(kind, time.Duration(start.Nano()).Milliseconds(), attempt())
}

func main() {
	for range time.Tick(interval) {
		go record("dns", resolve)
		go record("service", get)
	}
}
