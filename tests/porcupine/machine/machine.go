package machine

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
)

// Machine runs at most one process. Only one goroutine may control it.
type Machine struct {
	number  int
	disk    *disk
	link    *link    // nil while the power is off
	process *process // nil while nothing runs
}

// New returns a machine whose power is off. `number` is from 1 to 250, and must differ from that of
// all other open machines. The image of the disk is created in `dir`.
func New(number int, dir string) (*Machine, error) {
	image := filepath.Join(dir, fmt.Sprintf("disk-%d.ext4", number))
	disk, err := createDisk(image, fmt.Sprint("/run/disks/", number))
	return &Machine{number: number, disk: disk}, err
}

// Address returns the machine's IP address.
func (m *Machine) Address() string { return address(m.number) }

// Dir returns the root of the machine's disk.
func (m *Machine) Dir() string { return m.disk.mountPoint }

func (m *Machine) IsRunning() bool { return m.process != nil }

// Start runs a program, and first switches the power on if necessary. `environment` is added to
// this program's PATH. onExit is called from another goroutine if the program ends by itself.
func (m *Machine) Start(words, environment []string, log io.Writer, onExit func(error)) (err error) {
	if m.link == nil {
		if err = m.disk.mount(); err != nil {
			return err
		}
		if m.link, err = connect(m.number); err != nil {
			return err
		}
	}
	words = slices.Concat(m.link.enter(), words)
	command := exec.Command(words[0], words[1:]...)
	command.Env = append([]string{"PATH=" + os.Getenv("PATH")}, environment...)
	command.Stdout, command.Stderr = log, log
	m.process, err = start(command, onExit)
	return err
}

// Kill ends the program with SIGKILL. The kernel closes its connections, and keeps its writes.
func (m *Machine) Kill() {
	if m.process != nil {
		m.process.kill()
		m.process = nil
	}
}

// Pause returns once the programs of the machines are frozen.
func Pause(machines ...*Machine) {
	for _, m := range machines {
		m.process.signal(syscall.SIGSTOP)
	}
	for _, m := range machines {
		m.process.awaitFrozen()
	}
}

func (m *Machine) Resume() { m.process.signal(syscall.SIGCONT) }

// Block drops the packets from this machine to another, until Heal or a power loss.
func (m *Machine) Block(to *Machine) error {
	if m.link == nil {
		return nil
	}
	return m.link.block(to.Address())
}

func (m *Machine) Heal() error {
	if m.link == nil {
		return nil
	}
	return m.link.heal()
}

// CutPower switches running machines off at the same time. They lose their unsynced writes, and
// their connections become silent.
func CutPower(machines ...*Machine) error {
	var switches []powerSwitch
	for _, m := range machines {
		verified, err := m.disk.openSwitch()
		if err != nil {
			return err
		}
		switches = append(switches, verified)
	}
	Pause(machines...)
	// A shutdown takes milliseconds, in which the syncs on the other disks must not complete.
	results := make([]error, len(machines))
	var flipping sync.WaitGroup
	for i, verified := range switches {
		flipping.Go(func() { results[i] = verified.flip() })
	}
	flipping.Wait()
	for _, m := range machines {
		results = append(results, m.switchOff())
	}
	return errors.Join(results...)
}

// SetSlowDisks delays the syncs of all programs that preload ../preload/syncs.c.
func SetSlowDisks(isSlow bool) error {
	const flag = "/run/slow-disks"
	if isSlow {
		return os.WriteFile(flag, nil, 0o600)
	}
	return os.RemoveAll(flag)
}

func (m *Machine) switchOff() error {
	if m.link == nil {
		return nil
	}
	err := m.link.destroy()
	m.link = nil
	m.Kill()
	return errors.Join(err, m.disk.unmount())
}

// Wipe switches the machine off, and replaces its disk with an empty one.
func (m *Machine) Wipe() error {
	if err := errors.Join(m.Close(), os.Remove(m.disk.image)); err != nil {
		return err
	}
	empty, err := createDisk(m.disk.image, m.disk.mountPoint)
	if err == nil {
		m.disk = empty
	}
	return err
}

// Close releases the machine. The image of its disk remains.
func (m *Machine) Close() error { return errors.Join(m.switchOff(), m.disk.device.Close()) }
