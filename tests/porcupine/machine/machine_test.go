package machine

import (
	"bufio"
	"errors"
	"io"
	"log"
	"os"
	"testing"
)

func TestMain(m *testing.M) {
	if err := EnterSandbox(); err != nil {
		log.Fatal(err)
	}
	os.Exit(m.Run())
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newMachine(t *testing.T, number int) *Machine {
	m, err := New(number, t.TempDir())
	must(t, err)
	t.Cleanup(func() { must(t, m.Close()) })
	return m
}

// execute runs a script in the root of the disk, and leaves its process running.
func execute(t *testing.T, m *Machine, script string) {
	output, sink := io.Pipe()
	words := []string{"sh", "-ec", "cd " + m.Dir() + "; " + script + "; echo done; exec tail -f /dev/null"}
	must(t, m.Start(words, nil, sink, func(error) { sink.Close() }))
	if line, _ := bufio.NewReader(output).ReadString('\n'); line != "done\n" {
		go io.Copy(io.Discard, output)
		t.Fatalf("%s: %q", script, line)
	}
}

func TestOnlyAPowerLossDiscardsUnsyncedWrites(t *testing.T) {
	m := newMachine(t, 1)
	execute(t, m, "echo old >file; sync file .; echo new 1<>file; echo new >created")
	m.Kill()
	execute(t, m, "grep -q new file; test -e created")
	must(t, CutPower(m))
	execute(t, m, "grep -q old file; test ! -e created")
	must(t, m.Wipe())
	execute(t, m, "test ! -e file")
}

func TestPowerIsOnlyCutOnTheDisksOwnDevice(t *testing.T) {
	m, other := newMachine(t, 1), newMachine(t, 2)
	execute(t, other, "true")
	for name, wrong := range map[string]disk{
		"nothing is mounted":           *m.disk,
		"another disk is mounted":      {m.disk.image, m.disk.device, other.Dir()},
		"the device has another image": {m.disk.image, other.disk.device, other.Dir()},
	} {
		if _, err := wrong.openSwitch(); !errors.Is(err, errForeignDevice) {
			t.Errorf("%s: got %v", name, err)
		}
	}
}
