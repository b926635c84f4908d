package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"kontiki/tests/porcupine/history"
)

// control plants a mistake outside the product, and passes only if that is detected.
type control struct {
	name     string
	mistakes mistakes
	syncBug  string // see preload/syncs.c
	fault    fault
	// One of these errors must result. A timeout or a failed node is no proof.
	evidence []error
}

var (
	byPorcupine = []error{history.ErrNotLinearizable}
	byLogs      = []error{errLogged}
	// A member may notice the gap in its log, and then refuse to serve.
	byEither = slices.Concat(byPorcupine, byLogs)
)

// controls run against each system.
var controls = []control{
	{"stale-reads", mistakes{readsStale: true}, "", fault{"isolate the leader", isolateLeader}, byPorcupine},
	{"retry-without-session", mistakes{retriesWithoutSession: true}, "", fault{"stall the leader", stallLeader}, byPorcupine},
	{"no-sync", mistakes{}, "all", fault{"power loss of all members", cutAllUnsynced}, byPorcupine},
	{"early-sync", mistakes{}, "early", fault{"power losses of all members", cutAllRepeatedly}, byEither},
}

// transactionControls run against `Db`. Concurrent requests suffice to expose them.
var transactionControls = []control{
	{"swaps-without-digests", mistakes{swapsWithoutDigests: true}, "", noFault, byPorcupine},
	{"transfers-without-digests", mistakes{transfersWithoutDigests: true}, "", noFault, byPorcupine},
}

var noFault = fault{"none", func(c *cluster) { c.wait(3000, 3500) }}

// repairControl loses data that the other members still have, so only checkLogs can notice it.
var repairControl = control{"unsynced-snapshots", mistakes{}, "snapshots", fault{"power losses after a snapshot", cutUntilLogged}, byLogs}

// check returns what has detected the control.
func (c *control) check(result outcome) (string, error) {
	found := errors.Join(result.verdict, result.problem)
	for _, evidence := range c.evidence {
		if errors.Is(found, evidence) {
			return fmt.Sprint("detected: ", cmp.Or(result.verdict, evidence)), nil
		}
	}
	return "", errors.Join(found, errors.New("the control was not detected"))
}

// stallLeader lets requests time out that the leader still executes afterwards.
func stallLeader(c *cluster) {
	for range 10 {
		c.pause([]*member{c.leader()}, func() { c.wait(200, 350) })
		c.wait(100, 200)
	}
}

// cutAllUnsynced restarts the members with their first settings, because their disks are empty again.
func cutAllUnsynced(c *cluster) {
	c.isNew = true
	cutAll(c)
	c.system.bootstrap(c)
}

func cutAllRepeatedly(c *cluster) {
	for range 5 {
		cutAll(c)
		c.setSlowDisks(false)
	}
}

func cutUntilLogged(c *cluster) {
	for range 5 {
		cutCatchUp(c, snapshotInstalled)
		c.startAll()
		c.awaitHealthy()
		must(checkLogs(c.members))
	}
}
