package main

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"strings"
	"time"

	"kontiki/tests/porcupine/history"
)

const (
	clientCount = 16
	// These clients never write, so they keep reading from a member on which writes hang.
	readerCount = 4

	keyCount = 128
	// Most operations contend for these. The other keys keep their values across snapshots.
	hotKeyCount = 8

	attemptsMax = 5
)

// A short timeout abandons requests in flight. A long one lets the node classify its own failure.
var timeouts = []time.Duration{100 * time.Millisecond, 300 * time.Millisecond, 300 * time.Millisecond, time.Second}

// mistakes are the client errors that the controls plant.
type mistakes struct {
	readsStale            bool
	retriesWithoutSession bool
	// The member logs the writes of such a transaction without what it has read.
	swapsWithoutDigests, transfersWithoutDigests bool
}

type writeAttempt func(context.Context, *member) (string, error)

// client runs one operation at a time. It stays with one member, except for its retries.
type client struct {
	mistakes
	cluster *cluster
	id      int
	rng     *rand.Rand
	writes  int
	// The latest value that it has seen of each key.
	known    map[int]string
	sessions map[int]*session
}

func newClient(c *cluster, id int, planted mistakes) *client {
	rng := rand.New(rand.NewPCG(c.rng.Uint64(), 0))
	return &client{planted, c, id, rng, 0, map[int]string{}, map[int]*session{}}
}

// member returns its own member for attempt 0, and the following ones after that.
func (c *client) member(attempt int) *member {
	members := *c.cluster.serving.Load()
	return members[(c.id+attempt)%len(members)]
}

func (c *client) run(ctx context.Context) {
	for ctx.Err() == nil {
		key := c.rng.IntN(pick(c.rng, []int{hotKeyCount, hotKeyCount, keyCount}))
		var err error
		if c.id < readerCount || c.rng.IntN(4) == 0 {
			err = c.within(ctx, func(ctx context.Context) error { return c.read(ctx, c.member(0), key) })
		} else {
			err = c.write(ctx, key)
		}
		if err != nil {
			time.Sleep(20 * time.Millisecond)
		}
		time.Sleep(time.Duration(c.rng.IntN(12_000)) * time.Microsecond)
	}
}

func (c *client) within(ctx context.Context, request func(context.Context) error) error {
	timeout := pick(c.rng, timeouts)
	if c.id >= readerCount && c.rng.IntN(20) == 0 {
		timeout = time.Minute
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return request(ctx)
}

func (c *client) read(ctx context.Context, m *member, key int) error {
	operation := history.Operation{Kind: history.Read, Key: key, Node: m.name(), Call: c.cluster.history.Now()}
	var seen string
	var err error
	if operation.IsTransaction = c.choosesTransaction(); operation.IsTransaction {
		seen, err = transact(ctx, m, object{"read": object{"key": key}}, false)
	} else {
		seen, err = c.cluster.system.read(ctx, m, key, c.readsStale)
	}
	c.record(operation, seen, err)
	return err
}

func (c *client) write(ctx context.Context, key int) error {
	c.writes++
	operation := history.Operation{Kind: history.Write, Key: key, Value: fmt.Sprint(c.id, "-", c.writes)}
	w := write{Key: key, Value: padded(operation.Value)}
	if c.rng.IntN(2) == 0 {
		// Few values are still current unless they were just read.
		if c.rng.IntN(2) == 0 {
			if err := c.within(ctx, func(ctx context.Context) error { return c.read(ctx, c.member(0), key) }); err != nil {
				return err
			}
		}
		operation.Kind, operation.Expect = history.CompareAndSwap, c.known[key]
		w.Expect = new(padded(operation.Expect))
	}
	operation.IsTransaction = c.choosesTransaction()
	send, attempts, err := c.prepare(ctx, w, operation.IsTransaction)
	if err != nil {
		return err
	}
	operation.Call = c.cluster.history.Now()
	var seen string
	var uncertain error
	for attempt := range attempts {
		m := c.member(attempt)
		operation.Node = m.name()
		err = c.within(ctx, func(ctx context.Context) (err error) {
			seen, err = send(ctx, m)
			return err
		})
		if err == nil || errors.Is(err, errUnexpected) {
			break
		} else if !errors.Is(err, errRejected) {
			uncertain = err
		}
	}
	if uncertain != nil && errors.Is(err, errRejected) {
		err = uncertain // a rejection says nothing about the earlier attempts
	}
	c.record(operation, seen, err)
	return err
}

// prepare returns how to send a write, and how often. Every other client retries in a session.
func (c *client) prepare(ctx context.Context, w write, isTransaction bool) (writeAttempt, int, error) {
	if isTransaction {
		return func(ctx context.Context, m *member) (string, error) {
			return transact(ctx, m, object{"write": w}, c.swapsWithoutDigests && w.Expect != nil)
		}, 1, nil
	}
	system := c.cluster.system
	once := func(ctx context.Context, m *member) (string, error) { return system.write(ctx, m, w) }
	codec, hasSessions := system.(commands)
	if c.retriesWithoutSession {
		return once, attemptsMax, nil
	} else if !hasSessions || c.id%2 == 0 {
		return once, 1, nil
	}
	group := groupOf(system, w.Key)
	if c.sessions[group] == nil {
		c.sessions[group] = &session{group: group}
	}
	if err := c.within(ctx, func(ctx context.Context) error { return c.sessions[group].open(ctx, c.member(0)) }); err != nil {
		c.reportIfUnexpected(err)
		return nil, 0, err
	}
	return c.sessions[group].prepare(codec, w), attemptsMax, nil
}

func (c *client) record(operation history.Operation, seen string, err error) {
	operation.Client, operation.Return = c.id, c.cluster.history.Now()
	switch {
	case err == nil && operation.Key >= keyCount:
		operation.Outcome, operation.Seen = history.Answered, seen
	case err == nil:
		operation.Outcome, operation.Seen = history.Answered, unpadded(seen)
		c.known[operation.Key] = operation.Seen
	case errors.Is(err, errRejected):
		operation.Outcome, operation.Error = history.Rejected, err.Error()
	default:
		operation.Outcome, operation.Error = history.Unknown, err.Error()
	}
	c.cluster.history.Record(operation)
	c.reportIfUnexpected(err)
}

func (c *client) reportIfUnexpected(err error) {
	if errors.Is(err, errUnexpected) {
		c.cluster.report(fmt.Errorf("client %d: %w", c.id, err))
	}
}

// padded repeats a name up to about 1 KiB, so that the logs grow and are purged.
func padded(name string) string {
	if name == "" {
		return ""
	}
	return strings.Repeat(name+" ", 1+int(crc32.ChecksumIEEE([]byte(name))%128))
}

// unpadded returns the name in a value. A corrupt value gets a name that no client has written.
func unpadded(value string) string {
	if name, _, _ := strings.Cut(value, " "); padded(name) == value {
		return name
	}
	return "corrupt: " + value
}
