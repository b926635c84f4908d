package main

// control plants a mistake outside the product. It passes only if Porcupine rejects the history.
type control struct {
	name        string
	mistakes    mistakes
	environment []string
	faults      []fault
}

// controls returns all controls. `noSync` is the library that is built from preload/no_sync.c.
func controls(noSync string) []control {
	return []control{
		{name: "stale-reads", mistakes: mistakes{readsStale: true}, faults: []fault{{"isolate the leader", isolateLeader}}},
		{name: "retry-without-session", mistakes: mistakes{retriesWithoutSession: true}, faults: []fault{{"stall the leader", stallLeader}}},
		{name: "no-sync", environment: []string{"LD_PRELOAD=" + noSync}, faults: []fault{{"power loss of all members", cutAllUnsynced}}},
	}
}

// stallLeader lets requests time out that the leader still executes afterwards.
func stallLeader(c *cluster) {
	for range 10 {
		leader := c.leader()
		c.note("stall %v", leader)
		leader.Pause()
		c.wait(200, 350)
		leader.Resume()
		c.wait(100, 200)
	}
}

// cutAllUnsynced restarts the members with their first settings, because their disks are empty again.
func cutAllUnsynced(c *cluster) {
	c.isNew = true
	cutAll(c)
	c.system.bootstrap(c)
}
