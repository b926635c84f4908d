package main

import (
	"fmt"
	"path/filepath"
	"sync/atomic"

	"kontiki/tests/porcupine/machine"
)

// member is a node, from its first start until it is removed or its disk is wiped.
type member struct {
	*machine.Machine
	id int
	// Set before a removal, after which a server exits.
	mayExit atomic.Bool
	log     *memberLog
}

func (m *member) name() string    { return fmt.Sprint("n", m.id) }
func (m *member) String() string  { return m.name() }
func (m *member) dataDir() string { return filepath.Join(m.Dir(), "data") }

func machinesOf(members []*member) (machines []*machine.Machine) {
	for _, m := range members {
		machines = append(machines, m.Machine)
	}
	return machines
}
