package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kontiki/tests/porcupine/history"
	"kontiki/tests/porcupine/machine"
)

const (
	clusterSize = 3

	// A cluster without a fault in progress must do anything within this time.
	livenessLimit = 90 * time.Second
	// The time limit of one attempt of the driver. It exceeds the nodes' request timeout.
	attemptLimit = 8 * time.Second
	// How long a fault waits for the event that it should interrupt.
	watchLimit = 5 * time.Second
)

// cluster is controlled by one goroutine. Clients use only system, history, serving and report.
type cluster struct {
	system      system
	history     *history.History
	dir         string
	environment []string
	rng         *rand.Rand
	events      *os.File
	// The members may have no data yet, and may bootstrap a cluster.
	isNew bool
	tally tally

	members []*member
	// A copy of `members`, for the clients.
	serving atomic.Pointer[[]*member]
	// Also has the former members.
	all     []*member
	problem atomic.Pointer[error]
	// It grows while the clients write too little for an isolated member to need a snapshot.
	extraIsolation time.Duration
}

// aborted ends the driver's part of a round. See `attempt`.
type aborted struct{ error }

func abort(err error) { panic(aborted{err}) }

func must(err error) {
	if err != nil {
		abort(err)
	}
}

// attempt returns the error with which `steps` has called `abort`.
func attempt(steps func()) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case aborted:
			err = cause.error
		default:
			panic(cause)
		}
	}()
	steps()
	return nil
}

func pick[T any](rng *rand.Rand, values []T) T { return values[rng.IntN(len(values))] }

// report fails the round. It can be called from any goroutine, and the first call counts.
func (c *cluster) report(err error) { c.problem.CompareAndSwap(nil, &err) }

func (c *cluster) abortIfReported() {
	if problem := c.problem.Load(); problem != nil {
		abort(*problem)
	}
}

func (c *cluster) note(format string, arguments ...any) {
	text := fmt.Sprintf(format, arguments...)
	c.history.Note(text)
	fmt.Fprintf(c.events, "%.3f %s\n", c.history.Now().Seconds(), text)
}

// newMember returns a member on an empty machine: the given one, or else a new one.
func (c *cluster) newMember(on *machine.Machine) *member {
	m := &member{Machine: on, id: len(c.all) + 1}
	file, err := os.Create(filepath.Join(c.dir, m.name()+".log"))
	must(err)
	m.log = &memberLog{file: file}
	if on == nil {
		m.Machine, err = machine.New(m.id, c.dir)
		must(err)
	}
	c.all = append(c.all, m)
	return m
}

func (c *cluster) setMembers(members []*member) {
	c.members = members
	c.serving.Store(&members)
}

func (c *cluster) except(excluded *member) []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return m == excluded })
}

func (c *cluster) start(m *member) {
	c.note("start %v", m)
	fmt.Fprintf(m.log, "--- started at %v\n", c.history.Now())
	command := c.system.command(c, m)
	must(m.Start(command, c.environment, m.log, func(err error) {
		if !m.mayExit.Load() {
			c.report(fmt.Errorf("%v has exited by itself (%v); it ran %s", m, cmp.Or(err, errors.New("exit status 0")), command[0]))
		}
	}))
}

// startAll starts the members that are not running, in any order.
func (c *cluster) startAll() {
	for _, i := range c.rng.Perm(len(c.members)) {
		if !c.members[i].IsRunning() {
			c.start(c.members[i])
		}
	}
}

func (c *cluster) join(m *member) {
	c.setMembers(append(slices.Clone(c.members), m))
	c.start(m)
}

// admit starts a new member, and disturbs the cluster while it joins.
func (c *cluster) admit(m *member) {
	c.join(m)
	c.disturb()
}

// retire stops a removed member. Clients use it for a little longer, and must not read stale values.
func (c *cluster) retire(m *member) {
	c.note("%v is removed", m)
	c.wait(300, 600)
	c.setMembers(c.except(m))
	m.Kill()
}

func (c *cluster) kill(members ...*member) {
	c.note("kill %v", members)
	for _, m := range members {
		m.Kill()
	}
}

// switchOff is a power loss that does not count, because no client is running.
func (c *cluster) switchOff(members ...*member) {
	c.note("power loss of %v", members)
	must(machine.CutPower(machinesOf(members)...))
}

func (c *cluster) cutPower(members ...*member) {
	c.switchOff(members...)
	c.tally.powerLosses++
	if len(members) == len(c.members) {
		c.tally.ofAllMembers++
	}
}

// pause freezes members while `during` runs.
func (c *cluster) pause(members []*member, during func()) {
	c.note("pause %v", members)
	machine.Pause(machinesOf(members)...)
	during()
	c.note("resume %v", members)
	for _, m := range members {
		m.Resume()
	}
}

func (c *cluster) setSlowDisks(isSlow bool) {
	c.note("slow disks: %v", isSlow)
	must(machine.SetSlowDisks(isSlow))
}

func (c *cluster) isolate(m *member) {
	c.note("isolate %v", m)
	for _, peer := range c.except(m) {
		must(errors.Join(m.Block(peer.Machine), peer.Block(m.Machine)))
	}
}

func (c *cluster) heal() {
	c.note("heal")
	for _, m := range c.members {
		must(m.Heal())
	}
}

// wait sleeps for a random number of milliseconds in a range.
func (c *cluster) wait(low, high int) {
	time.Sleep(time.Duration(1000*low+c.rng.IntN(1000*(high-low))) * time.Microsecond)
}

// watch returns true as soon as an event has happened, or false after watchLimit.
func (c *cluster) watch(hasHappened func() bool) bool {
	for end := time.Now().Add(watchLimit); time.Now().Before(end); time.Sleep(200 * time.Microsecond) {
		if hasHappened() {
			return true
		}
	}
	return false
}

// retry aborts the round unless `try` succeeds within livenessLimit.
func (c *cluster) retry(what string, try func(context.Context) error) {
	for start := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		c.abortIfReported()
		ctx, cancel := context.WithTimeout(context.Background(), attemptLimit)
		err := try(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Since(start) > attemptLimit {
			must(checkLogs(c.all)) // the round has failed anyway, so do not wait for the limit
		}
		if errors.Is(err, errUnexpected) || time.Since(start) > livenessLimit {
			abort(fmt.Errorf("cannot %s: %w", what, err))
		}
	}
}

// meanwhile repeats a request until it succeeds, but only while `during` runs.
func (c *cluster) meanwhile(request func(context.Context) error, during func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() {
		for request(ctx) != nil && ctx.Err() == nil {
			time.Sleep(10 * time.Millisecond)
		}
	})
	during()
}

func (c *cluster) status(m *member, group int) (result status) {
	c.retry("get the status of "+m.name(), func(ctx context.Context) (err error) {
		result, err = c.system.status(ctx, m, group)
		return err
	})
	return result
}

func (c *cluster) anyGroup() int { return 1 + c.rng.IntN(c.system.groups()) }

func (c *cluster) leaderOf(group int) *member { return c.leaderAmong(c.members, group) }

func (c *cluster) leaderAmong(members []*member, group int) (leader *member) {
	c.retry("find a leader", func(ctx context.Context) error {
		leader = pick(c.rng, members)
		status, err := c.system.status(ctx, leader, group)
		if err == nil && !status.isLeader {
			err = fmt.Errorf("%v does not lead group %d", leader, group)
		}
		return err
	})
	return leader
}

func (c *cluster) leader() *member   { return c.leaderOf(c.anyGroup()) }
func (c *cluster) follower() *member { return pick(c.rng, c.except(c.leader())) }

// awaitHealthy waits until exactly the members are voters, and each serves linearizable reads.
func (c *cluster) awaitHealthy() {
	for key := range c.system.groups() {
		for _, m := range c.members {
			c.retry("reach a healthy state on "+m.name(), func(ctx context.Context) error {
				if _, err := c.system.read(ctx, m, key, false); err != nil {
					return err
				}
				status, err := c.system.status(ctx, m, groupOf(c.system, key))
				if err == nil && (len(status.voters) != len(c.members) || status.learners != 0 || !slices.Contains(status.voters, status.id)) {
					err = fmt.Errorf("its status is %+v", status)
				}
				return err
			})
		}
	}
}

// close stops all processes.
func (c *cluster) close() (err error) {
	isClosed := map[*machine.Machine]bool{}
	for _, m := range c.all {
		if !isClosed[m.Machine] {
			err, isClosed[m.Machine] = errors.Join(err, m.Close()), true
		}
	}
	for _, m := range c.all {
		err = errors.Join(err, m.log.file.Close())
	}
	return errors.Join(err, c.events.Close(), machine.SetSlowDisks(false))
}
