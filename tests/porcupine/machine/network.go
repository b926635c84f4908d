package machine

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// nowhere is a hardware address that no interface has.
const nowhere = "02:00:00:00:ff:ff"

// createBridge connects this program to all machines. The subnet is reserved for documentation.
func createBridge() error {
	return ip(nil,
		"link set lo up",
		"link add name bridge0 address 02:00:00:00:00:fe type bridge",
		"address add 192.0.2.254/24 dev bridge0",
		"link set bridge0 up",
	)
}

// ip runs commands of iproute2. They apply to the sandbox, unless `prefix` enters a namespace.
func ip(prefix []string, commands ...string) error {
	return run(strings.Join(commands, "\n"), slices.Concat(prefix, []string{"ip", "-batch", "-"})...)
}

// link is the network namespace of a machine, from its boot to its next power loss.
type link struct {
	number  int
	blocked []string
}

func address(number int) string { return fmt.Sprint("192.0.2.", number) }

func (l *link) name() string { return fmt.Sprint("machine", l.number) }

// enter returns the prefix of a command that runs in the namespace. `ip netns exec` would also copy
// the mounts, and keep the disks of other machines busy.
func (l *link) enter() []string { return []string{"nsenter", "--net=/run/netns/" + l.name()} }

func connect(number int) (*link, error) {
	l := &link{number: number}
	err := ip(nil,
		"netns add "+l.name(),
		fmt.Sprintf("link add %[1]s type veth peer name eth0 address 02:00:00:00:00:%02[2]x netns %[1]s", l.name(), number),
		"link set "+l.name()+" master bridge0 up",
	)
	return l, errors.Join(err, ip(l.enter(), "link set lo up", "address add "+address(number)+"/24 dev eth0", "link set eth0 up"))
}

// destroy discards all sockets without notifying their peers.
func (l *link) destroy() error { return ip(nil, "link delete "+l.name(), "netns delete "+l.name()) }

// block silently drops the packets to an address. Those in the other direction still arrive.
func (l *link) block(to string) error {
	if !slices.Contains(l.blocked, to) {
		l.blocked = append(l.blocked, to)
	}
	return ip(l.enter(), "neighbor replace "+to+" lladdr "+nowhere+" nud permanent dev eth0")
}

func (l *link) heal() (err error) {
	for _, to := range l.blocked {
		err = errors.Join(err, ip(l.enter(), "neighbor delete "+to+" dev eth0"))
	}
	l.blocked = nil
	return err
}
