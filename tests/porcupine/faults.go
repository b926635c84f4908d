package main

import (
	"context"
	"net"
	"time"
)

const bootstrapCutsMax = 12

// These are lines of the nodes' logs.
const (
	snapshotReceived  = "snapshot received"
	snapshotInstalled = "snapshot installed"
)

// fault disturbs a cluster. Afterwards, all members are running and connected, but may not have
// recovered yet.
type fault struct {
	name   string
	inject func(*cluster)
}

var commonFaults = []fault{
	{"kill the leader", killLeader},
	{"kill all members", killAll},
	{"pause the leader", pauseLeader},
	{"isolate the leader", isolateLeader},
	{"block one direction of a link", blockLink},
	{"transfer the leadership", transferLeadership},
	{"exchange a member", exchangeMember},
	{"wipe a disk", wipeDisk},
	{"power loss of the leader", cutLeader},
	{"power loss of a quorum", cutQuorum},
	{"power loss of all members", cutAll},
	{"power loss after a restart", cutAfterRestart},
	{"power loss in a snapshot's installation", cutInstallation},
}

func (c *cluster) outlastElection() { c.wait(1200, 2000) }

func killLeader(c *cluster) {
	c.kill(c.leader())
	c.wait(0, 1000)
	c.startAll()
}

func killAll(c *cluster) {
	c.kill(c.members...)
	c.startAll()
}

func pauseLeader(c *cluster) {
	leader := c.leader()
	c.note("pause %v", leader)
	leader.Pause()
	c.outlastElection()
	c.note("resume %v", leader)
	leader.Resume()
}

func isolateLeader(c *cluster) {
	c.isolate(c.leader())
	c.outlastElection()
	c.heal()
}

func blockLink(c *cluster) {
	from := c.leader()
	to := pick(c.rng, c.except(from))
	if c.rng.IntN(2) == 0 {
		from, to = to, from
	}
	c.note("block %v to %v", from, to)
	must(from.Block(to.Machine))
	c.outlastElection()
	c.heal()
}

func transferLeadership(c *cluster) {
	for range 4 {
		group := c.anyGroup()
		c.retry("transfer the leadership", func(ctx context.Context) error {
			leader := c.leaderOf(group)
			to := pick(c.rng, c.except(leader))
			c.note("transfer group %d from %v to %v", group, leader, to)
			return c.system.transfer(ctx, leader, to, group)
		})
		c.wait(20, 200)
	}
}

func exchangeMember(c *cluster) {
	c.awaitHealthy()
	old := pick(c.rng, []*member{c.leader(), c.follower()})
	joiner := c.newMember(nil)
	c.note("exchange %v for %v", old, joiner)
	c.system.exchange(c, old, joiner)
	c.awaitHealthy()
}

func wipeDisk(c *cluster) {
	c.awaitHealthy()
	old := pick(c.rng, c.members)
	c.note("wipe %v", old)
	must(old.Wipe())
	c.setMembers(c.except(old))
	c.system.replaceWiped(c, old, c.newMember(old.Machine))
	c.awaitHealthy()
}

// disturb interrupts a membership change in two of three cases.
func (c *cluster) disturb() {
	c.wait(0, 400)
	switch c.rng.IntN(3) {
	case 0:
		c.cutPower(pick(c.rng, c.members))
	case 1:
		c.cutPower(c.members...)
	}
	c.startAll()
}

func cutLeader(c *cluster) {
	c.cutPower(c.leader())
	c.wait(0, 1500)
	c.startAll()
}

// cutQuorum leaves one disk with the only available copy of the latest acknowledged writes.
func cutQuorum(c *cluster) {
	behind := c.follower()
	quorum := c.except(behind)
	c.isolate(behind)
	c.wait(100, 600)
	c.cutPower(quorum...)
	c.heal()
	c.start(pick(c.rng, quorum))
	c.outlastElection()
	c.startAll()
}

func cutAll(c *cluster) {
	c.awaitHealthy()
	c.wait(200, 1200)
	c.cutPower(c.members...)
	c.startAll()
}

// cutAfterRestart catches a node that treats data in the page cache as durable after a kill.
func cutAfterRestart(c *cluster) {
	killAll(c)
	c.wait(0, 1200)
	c.cutPower(c.members...)
	c.startAll()
}

// cutInstallation isolates a follower until the leader has purged the entries that it needs.
func cutInstallation(c *cluster) {
	c.awaitHealthy()
	behind := c.follower()
	c.isolate(behind)
	c.wait(2500, 3000)
	marks := markLogs(behind)
	c.heal()
	if c.watch(func() bool { return marks.count(snapshotReceived) > 0 }) {
		c.wait(0, 5)
	}
	c.cutPower(behind)
	if marks.count(snapshotReceived) > marks.count(snapshotInstalled) {
		c.tally.inInstallation++
	}
	c.startAll()
}

// cutBootstrap interrupts the first start at later and later times, until the first member serves.
// With a database, that member imports a file, and serves once a majority has it.
func cutBootstrap(c *cluster) (beforeServing int) {
	for cuts, delay := 0, 20; cuts < 3 || beforeServing == cuts && cuts < bootstrapCutsMax; cuts++ {
		c.wait(delay/2, delay)
		if !isListening(c.members[0]) {
			beforeServing++
		}
		c.switchOff(pick(c.rng, [][]*member{c.members, c.members[:1], c.members[:2]})...)
		c.startAll()
		delay += delay / 2
	}
	return beforeServing
}

func isListening(m *member) bool {
	connection, err := net.DialTimeout("tcp", m.Address()+clientPort, 20*time.Millisecond)
	return err == nil && connection.Close() == nil
}
