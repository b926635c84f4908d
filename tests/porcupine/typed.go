package main

import (
	"context"
	"encoding/json"
)

// registers accesses the application in node/src/typed.rs.
type registers struct{}

func (registers) encodeWrite(w write) any { return w }

func (registers) decodePrevious(response json.RawMessage) (previous string, err error) {
	err = decode(response, &previous)
	return previous, err
}

func (l library) readRegister(ctx context.Context, m *member, group, key int, isStale bool) (value string, err error) {
	mode := "linearizable"
	if isStale {
		mode = "stale"
	} else if l.hasLeases {
		mode = "lease"
	}
	err = call(ctx, m, group, "/read", object{"key": key, "mode": mode}, &value)
	return value, err
}

// typed is a typed application on a single group.
type typed struct {
	seeded
	registers
}

func (t typed) command(c *cluster, m *member) []string {
	return t.node(m, object{"typed": object{"seeds": seeds(c)}})
}

func (t typed) read(ctx context.Context, m *member, key int, isStale bool) (string, error) {
	return t.readRegister(ctx, m, 1, key, isStale)
}

func (t typed) write(ctx context.Context, m *member, w write) (string, error) {
	return execute(ctx, t, m, 1, w)
}
