package main

import (
	"context"
	"fmt"
	"net"
	"time"
)

const (
	bootstrapCutsMax = 12
	aimsMax          = 15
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
	{"power loss in a snapshot's installation", untilCounted(cutInstallation, func(t tally) int { return t.inInstallation })},
}

var leaseFault = fault{"pause the followers", untilCounted(pauseFollowers, func(t tally) int { return t.leaseReads })}

// untilCounted repeats a fault that aims at a short event, until it has hit one.
func untilCounted(inject func(*cluster), count func(tally) int) func(*cluster) {
	return func(c *cluster) {
		for range aimsMax {
			if inject(c); count(c.tally) > 0 {
				return
			}
			c.setSlowDisks(true) // this lengthens the events
		}
		abort(fmt.Errorf("a fault has missed its event %d times", aimsMax))
	}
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

// pauseLeader and isolateLeader wait for a successor, which proves that the fault has taken effect.
func pauseLeader(c *cluster) {
	group := c.anyGroup()
	leader := c.leaderOf(group)
	c.pause([]*member{leader}, func() {
		c.leaderAmong(c.except(leader), group)
		c.wait(300, 1200)
	})
}

func isolateLeader(c *cluster) {
	group := c.anyGroup()
	leader := c.leaderOf(group)
	c.isolate(leader)
	c.leaderAmong(c.except(leader), group)
	c.wait(300, 1200)
	c.heal()
}

// pauseFollowers proves that leases are in use: only with one can the leader still serve a read.
func pauseFollowers(c *cluster) {
	c.awaitHealthy()
	leader := c.leaderOf(groupOf(c.system, 0))
	c.pause(c.except(leader), func() {
		ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
		defer cancel()
		if _, err := c.system.read(ctx, leader, 0, false); err == nil {
			c.tally.leaseReads++
		}
	})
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
	c.setSlowDisks(true)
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
	c.setSlowDisks(true)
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

func cutInstallation(c *cluster) {
	if marks := cutCatchUp(c, snapshotReceived); marks.count(snapshotReceived) > marks.count(snapshotInstalled) {
		c.tally.inInstallation++
	}
	c.startAll()
}

// cutCatchUp isolates a follower until the leader has purged the entries that it needs. It then cuts
// the follower's power as soon as that logs `step`, and returns the start of what it has logged.
func cutCatchUp(c *cluster, step string) logMarks {
	c.awaitHealthy()
	c.setSlowDisks(false) // more writes
	behind := c.follower()
	c.isolate(behind)
	c.wait(2500, 3000)
	time.Sleep(c.extraIsolation)
	marks := markLogs(behind)
	c.setSlowDisks(true)
	c.heal()
	if c.watch(func() bool { return marks.count(step) > 0 }) {
		c.wait(0, 30)
	} else {
		c.extraIsolation += time.Second
	}
	c.cutPower(behind)
	return marks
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
