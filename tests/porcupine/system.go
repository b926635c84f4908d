package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"
)

const (
	peerPort   = ":7000"
	clientPort = ":8000"
)

// A failed request has an unknown outcome, unless its error wraps one of these.
var (
	errRejected   = errors.New("rejected")            // the request had no effect
	errUnexpected = errors.New("unexpected response") // no fault justifies it
)

// system adapts one of the product's APIs. A value serves one cluster.
type system interface {
	// groups returns the number of Raft groups. They are numbered from 1.
	groups() int
	// command returns the command line of a member.
	command(c *cluster, m *member) []string
	// bootstrap completes a new cluster whose members are running. It can be repeated.
	bootstrap(c *cluster)

	read(ctx context.Context, m *member, key int, isStale bool) (string, error)
	// write makes one attempt, and returns the previous value.
	write(ctx context.Context, m *member, w write) (string, error)

	status(ctx context.Context, m *member, group int) (status, error)
	transfer(ctx context.Context, leader, to *member, group int) error
	// exchange adds a member on an empty machine, and then removes a running one.
	exchange(c *cluster, old, joiner *member)
	// replaceWiped follows the manual's procedure after `old` has lost its disk.
	replaceWiped(c *cluster, old, joiner *member)
}

// write sets a register. With Expect, it does so only if the register has that value.
type write struct {
	Key    int     `json:"key"`
	Expect *string `json:"expect"`
	Value  string  `json:"value"`
}

// status is a member's view of one group.
type status struct {
	id       uint64
	isLeader bool
	// The members that can vote, and the number of those that cannot.
	voters   []uint64
	learners int
}

func groupOf(s system, key int) int { return key%s.groups() + 1 }

var httpClient = &http.Client{Transport: &http.Transport{
	DialContext:         (&net.Dialer{Timeout: time.Second}).DialContext,
	MaxIdleConnsPerHost: clientCount,
	// After a power loss, a connection is only found to be dead by a request that then fails.
	IdleConnTimeout: time.Second,
}}

// failure is a response with a status other than 200.
type failure struct {
	status int
	body   string
}

func (f *failure) Error() string { return fmt.Sprint(f.status, " ", f.body) }

// post sends a request as JSON, and decodes the response into `response` unless that is nil.
func post(ctx context.Context, m *member, group int, path string, request, response any) error {
	url := "http://" + m.Address() + clientPort + path
	call, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(encode(request)))
	if err != nil {
		return err
	}
	call.Header.Set("content-type", "application/json")
	call.Header.Set("group", fmt.Sprint(group))
	reply, err := httpClient.Do(call)
	if cause, ok := errors.AsType[*net.OpError](err); ok && cause.Op == "dial" {
		return fmt.Errorf("%w: %w", errRejected, err)
	} else if err != nil {
		return err
	}
	defer reply.Body.Close()
	body, err := io.ReadAll(reply.Body)
	switch {
	case err != nil:
		return err
	case reply.StatusCode != http.StatusOK:
		return &failure{reply.StatusCode, string(bytes.TrimSpace(body))}
	case response == nil:
		return nil
	}
	return decode(body, response)
}

func encode(value any) []byte {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return text
}

func decode(text []byte, value any) error {
	if err := json.Unmarshal(text, value); err != nil {
		return fmt.Errorf("%w: %w: %.200s", errUnexpected, err, text)
	}
	return nil
}

// object abbreviates JSON literals.
type object = map[string]any
