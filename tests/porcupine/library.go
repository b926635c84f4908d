package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
)

// library has what the three kinds of node in the directory `node` share: the routes of kontiki-http.
type library struct {
	program   string
	hasLeases bool
	// Small segments are reused within seconds, and only large ones are freed in steps.
	segmentBytes int
}

const (
	smallSegmentBytes = 128 << 10
	largeSegmentBytes = 1088 << 10
)

// commands converts writes for an application that kontiki-http serves. Such a system has sessions.
type commands interface {
	encodeWrite(w write) any
	decodePrevious(response json.RawMessage) (string, error)
}

func (l library) node(m *member, kind object) []string {
	return []string{l.program, string(encode(object{
		"dir":           m.dataDir(),
		"address":       m.Address() + peerPort,
		"http":          m.Address() + clientPort,
		"leases":        l.hasLeases,
		"kind":          kind,
		"segment_bytes": l.segmentBytes,
	}))}
}

// call classifies failures by the table in docs/library/http-api.md.
func call(ctx context.Context, m *member, group int, path string, request, response any) error {
	err := post(ctx, m, group, path, request, response)
	refusal, ok := errors.AsType[*failure](err)
	switch {
	case !ok || refusal.status == http.StatusGatewayTimeout:
		return err
	case refusal.status == http.StatusServiceUnavailable || refusal.status == http.StatusRequestTimeout:
		return fmt.Errorf("%w: %w", errRejected, err)
	}
	return fmt.Errorf("%w: %w", errUnexpected, err)
}

// execute has the node call `Raft::execute`.
func execute(ctx context.Context, codec commands, m *member, group int, w write) (string, error) {
	var response json.RawMessage
	if err := call(ctx, m, group, "/kontiki/execute", codec.encodeWrite(w), &response); err != nil {
		return "", err
	}
	return codec.decodePrevious(response)
}

func (library) status(ctx context.Context, m *member, group int) (result status, err error) {
	var response struct {
		Overview struct {
			Observer, Leader uint64
			Members          []struct {
				ID      uint64
				IsVoter bool `json:"is_voter"`
			}
		}
	}
	err = post(ctx, m, group, "/kontiki/admin", object{"admin": "overview"}, &response)
	overview := response.Overview
	result = status{id: overview.Observer, isLeader: overview.Leader == overview.Observer}
	for _, member := range overview.Members {
		if member.IsVoter {
			result.voters = append(result.voters, member.ID)
		} else {
			result.learners++
		}
	}
	return result, err
}

func (l library) transfer(ctx context.Context, leader, to *member, group int) error {
	successor, err := l.status(ctx, to, group)
	if err != nil {
		return err
	}
	return post(ctx, leader, group, "/kontiki/admin", object{"admin": object{"transfer": object{"to": successor.id}}}, nil)
}

// seeded manages a cluster whose nodes start with seeds. See docs/library/membership.md.
type seeded struct{ library }

func (seeded) groups() int        { return 1 }
func (seeded) bootstrap(*cluster) {}

func seeds(c *cluster) (addresses []string) {
	for _, m := range c.members[:clusterSize] {
		addresses = append(addresses, m.Address()+peerPort)
	}
	slices.Sort(addresses)
	return addresses
}

// exchange removes `old` while the joiner is a learner, which then takes the vacant vote.
func (s seeded) exchange(c *cluster, old, joiner *member) {
	c.admit(joiner)
	c.retry("read from "+joiner.name(), func(ctx context.Context) error {
		_, err := c.system.read(ctx, joiner, 0, false)
		return err
	})
	removed := c.status(old, 1).id
	c.retry("remove a member", func(ctx context.Context) error {
		return post(ctx, pick(c.rng, c.members), 1, "/kontiki/admin", object{"admin": object{"remove": object{"id": removed}}}, nil)
	})
	c.retire(old)
}

func (seeded) replaceWiped(c *cluster, _, joiner *member) { c.admit(joiner) }
