package main

import "context"

// host spreads the registers over several groups, each with a replica on every host. Membership
// changes follow docs/library/host-operations.md.
type host struct {
	library
	registers
}

func (host) groups() int { return 4 }

func (h host) command(c *cluster, m *member) []string {
	peers := map[int]string{}
	for _, peer := range c.members {
		peers[peer.id] = peer.Address() + peerPort
	}
	return h.node(m, object{"host": object{"id": m.id, "peers": peers}})
}

func (h host) bootstrap(c *cluster) {
	var ids []int
	for _, m := range c.members {
		ids = append(ids, m.id)
	}
	for group := 1; group <= h.groups(); group++ {
		c.retry("create a group", func(ctx context.Context) error {
			return post(ctx, pick(c.rng, c.members), group, "/host/create", []any{group, ids}, nil)
		})
	}
}

func (h host) read(ctx context.Context, m *member, key int, isStale bool) (string, error) {
	return h.readRegister(ctx, m, groupOf(h, key), key, isStale)
}

func (h host) write(ctx context.Context, m *member, w write) (string, error) {
	return execute(ctx, h, m, groupOf(h, w.Key), w)
}

func (h host) exchange(c *cluster, old, joiner *member) {
	h.takeOver(c, old, joiner)
	c.retire(old)
	h.forget(c, old)
}

func (h host) replaceWiped(c *cluster, old, joiner *member) {
	h.takeOver(c, old, joiner)
	h.forget(c, old)
}

func (host) takeOver(c *cluster, old, joiner *member) {
	replace := func(ctx context.Context) error { return post(ctx, joiner, 0, "/host/replace", old.id, nil) }
	c.join(joiner)
	c.meanwhile(replace, c.disturb)
	c.retry("replace a host", replace)
}

// forget is called on every host, because one that is briefly unreachable would miss it.
func (host) forget(c *cluster, old *member) {
	for _, m := range c.members {
		c.retry("forget a host", func(ctx context.Context) error { return post(ctx, m, 0, "/host/forget", old.id, nil) })
	}
}
