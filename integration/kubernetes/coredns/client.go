//go:build ignore

// The process in a client pod. Each argument has the form NAME=URL, and describes a check that runs four times per second. A dns:// URL
// names a DNS server. An https:// URL gets the pod's service account token. Every request uses a new connection, and has no retries.
// Each request prints `NAME START_IN_MILLISECONDS true`, or `NAME START_IN_MILLISECONDS false ERROR`.
package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	interval = 250 * time.Millisecond
	// Linux repeats a lost SYN after 1 s, so a request survives one lost packet.
	timeout = 2 * time.Second
	// A DNS message with the ID 1 and one question: the A record of the Service `kubernetes`.
	query = "\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00" +
		"\x0akubernetes\x07default\x03svc\x07cluster\x05local\x00" + "\x00\x01\x00\x01"
)

var client = http.Client{
	Timeout:   timeout,
	Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
}

// resolve sends a single query, because a resolver would hide failures by retrying.
func resolve(server string) error {
	connection, err := net.Dial("udp", server)
	if err != nil {
		return err
	}
	defer connection.Close()

	connection.SetDeadline(time.Now().Add(timeout))
	if _, err := connection.Write([]byte(query)); err != nil {
		return err
	}

	response := make([]byte, 512)
	length, err := connection.Read(response)
	// The header has 12 bytes. Byte 7 is the low byte of the number of answers.
	if err == nil && (length < 12 || response[7] == 0) {
		return errors.New("the response has no answer")
	}
	return err
}

func get(url string) error {
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	if request.URL.Scheme == "https" {
		token, err := os.ReadFile("/var/run/secrets/kubernetes.io/serviceaccount/token")
		if err != nil {
			return err
		}
		request.Header.Set("Authorization", "Bearer "+string(token))
	}

	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

// record uses the monotonic clock, which the test shares with all lab hosts.
func record(name, url string) {
	var now unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now)
	if err != nil {
		panic(err)
	}
	start := time.Duration(now.Nano()).Milliseconds()

	if server, isDNS := strings.CutPrefix(url, "dns://"); isDNS {
		err = resolve(server)
	} else {
		err = get(url)
	}

	if err != nil {
		fmt.Println(name, start, false, strings.ReplaceAll(err.Error(), "\n", " "))
	} else {
		fmt.Println(name, start, true)
	}
}

func main() {
	for range time.Tick(interval) {
		for _, check := range os.Args[1:] {
			name, url, _ := strings.Cut(check, "=")
			go record(name, url)
		}
	}
}
