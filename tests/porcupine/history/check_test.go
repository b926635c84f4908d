package history

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func read(call, returned time.Duration, seen string) Operation {
	return Operation{Kind: Read, Call: call, Return: returned, Outcome: Answered, Seen: seen}
}

func write(call, returned time.Duration, value string, outcome Outcome, seen string) Operation {
	return Operation{Kind: Write, Value: value, Call: call, Return: returned, Outcome: outcome, Seen: seen}
}

func swap(call, returned time.Duration, expect, value string, outcome Outcome, seen string) Operation {
	operation := write(call, returned, value, outcome, seen)
	operation.Kind, operation.Expect = CompareAndSwap, expect
	return operation
}

func TestVerdicts(t *testing.T) {
	first := write(1, 2, "a", Answered, "")
	onOtherKey := read(3, 4, "a")
	onOtherKey.Key = 1
	for _, test := range []struct {
		name    string
		verdict error
		then    []Operation
	}{
		{"a concurrent read sees the old value", nil, []Operation{read(0, 3, "")}},
		{"a later read sees the old value", ErrNotLinearizable, []Operation{read(3, 4, "")}},
		{"a write has lost its predecessor", ErrNotLinearizable, []Operation{write(3, 4, "b", Answered, "")}},
		{"another key has the value", ErrNotLinearizable, []Operation{onOtherKey}},
		{"an unknown write never takes effect", nil, []Operation{write(3, 4, "b", Unknown, ""), read(5, 6, "a")}},
		{"an unknown write takes effect late", nil, []Operation{write(3, 4, "b", Unknown, ""), read(5, 6, "a"), read(7, 8, "b")}},
		{"an unknown write hides another", nil, []Operation{write(3, 4, "b", Unknown, ""), write(3, 4, "c", Unknown, ""), read(5, 6, "c")}},
		{"an unknown write precedes its call", ErrNotLinearizable, []Operation{read(3, 4, "b"), write(5, 6, "b", Unknown, "")}},
		{"an unknown write takes effect twice", ErrNotLinearizable, []Operation{write(3, 4, "b", Unknown, ""), write(5, 6, "c", Answered, "b"), read(7, 8, "b")}},
		{"a rejected write takes effect", ErrNotLinearizable, []Operation{write(3, 4, "b", Rejected, ""), read(5, 6, "b")}},
		{"a retry returns its own value", ErrNotLinearizable, []Operation{write(3, 4, "b", Answered, "b")}},
		{"a swap succeeds", nil, []Operation{swap(3, 4, "a", "b", Answered, "a"), read(5, 6, "b")}},
		{"a failed swap takes effect", ErrNotLinearizable, []Operation{swap(3, 4, "", "b", Answered, "a"), read(5, 6, "b")}},
		{"two swaps replace one value", ErrNotLinearizable, []Operation{swap(3, 4, "a", "b", Answered, "a"), swap(3, 4, "a", "c", Answered, "a")}},
		{"an unknown swap ignores its condition", ErrNotLinearizable, []Operation{swap(3, 4, "", "b", Unknown, ""), read(5, 6, "b")}},
	} {
		t.Run(test.name, func(t *testing.T) {
			history := History{operations: append([]Operation{first}, test.then...)}
			picture := filepath.Join(t.TempDir(), "picture.html")
			if err := history.Check(time.Minute, picture); !errors.Is(err, test.verdict) {
				t.Fatalf("got %v, want %v", err, test.verdict)
			}
			if _, err := os.Stat(picture); (err == nil) != (test.verdict != nil) {
				t.Fatalf("only a failure must leave a picture: %v", err)
			}
		})
	}
}

func TestBanks(t *testing.T) {
	const full, once, twice = "1000 1000 1000", "600 1400 1000", "200 1800 1000"
	pay := func(call, returned time.Duration, name string, outcome Outcome, seen string) Operation {
		operation := write(call, returned, name, outcome, seen)
		operation.Kind, operation.Payment = Transfer, Payment{From: 0, To: 1, Amount: 400}
		return operation
	}
	audit := func(seen string) Operation {
		return Operation{Kind: Audit, Call: 8, Return: 9, Outcome: Answered, Seen: seen}
	}
	for _, test := range []struct {
		name       string
		verdict    error
		paid       []string
		operations []Operation
	}{
		{"a transfer is paid", nil, []string{"a"}, []Operation{pay(1, 2, "a", Answered, full), audit(once)}},
		{"half of it is paid", ErrNotLinearizable, []string{"a"}, []Operation{pay(1, 2, "a", Answered, full), audit("600 1000 1000")}},
		{"an update is lost", ErrNotLinearizable, []string{"a", "b"}, []Operation{pay(1, 2, "a", Answered, full), pay(1, 2, "b", Answered, full), audit(once)}},
		{"a rejected one is paid", ErrNotLinearizable, []string{"a"}, []Operation{pay(1, 2, "a", Rejected, ""), audit(once)}},
		{"an unknown one is not paid", nil, nil, []Operation{pay(1, 2, "a", Unknown, ""), audit(full)}},
		{"an unknown one is paid twice", ErrNotLinearizable, []string{"a", "a"}, []Operation{pay(1, 2, "a", Unknown, ""), audit(twice)}},
		{"two unknown ones are paid, and the next is declined", nil, []string{"b", "a"}, []Operation{pay(1, 2, "a", Unknown, ""), pay(1, 2, "b", Unknown, ""), pay(3, 4, "c", Answered, twice), audit(twice)}},
	} {
		t.Run(test.name, func(t *testing.T) {
			history := History{operations: test.operations}
			history.Settle(test.paid)
			if err := history.Check(time.Minute, filepath.Join(t.TempDir(), "picture.html")); !errors.Is(err, test.verdict) {
				t.Fatalf("got %v, want %v", err, test.verdict)
			}
		})
	}
}

// To reject the last read, Porcupine would have to try every subset of the concurrent ones.
func TestATimeoutIsNoPass(t *testing.T) {
	history := History{operations: []Operation{read(3, 4, "never written")}}
	for range 64 {
		history.Record(read(1, 2, ""))
	}
	history.Note("power loss")
	picture := filepath.Join(t.TempDir(), "picture.html")
	if err := history.Check(10*time.Millisecond, picture); !errors.Is(err, ErrUndecided) {
		t.Fatalf("got %v", err)
	}
	if text, _ := os.ReadFile(picture); !strings.Contains(string(text), "power loss") {
		t.Fatal("the picture lacks the events")
	}
}
