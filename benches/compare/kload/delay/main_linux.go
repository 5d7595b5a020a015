// delay reads packets from the TUN device on its standard input, and writes each packet back after a fixed time.
// benches/compare/network.py sets up the device.
package main

import (
	"flag"
	"log"
	"os"
	"sync"
	"syscall"
	"time"
)

const (
	// The largest IP packet, with room for the header that carries the offloads.
	packetBytesMax = 65 << 10
	// Further packets wait in the device's queue, and the kernel counts them as dropped when that queue is full.
	packetsInFlightMax = 8192
)

type packet struct {
	buffer [packetBytesMax]byte
	length int
	due    time.Time
}

var packets = sync.Pool{New: func() any { return new(packet) }}

func main() {
	oneWay := flag.Duration("one-way", time.Millisecond, "the delay of each packet")
	flag.Parse()

	inFlight := make(chan *packet, packetsInFlightMax)
	go deliver(os.Stdin, inFlight)

	for {
		next := packets.Get().(*packet)
		length, err := os.Stdin.Read(next.buffer[:])
		if err != nil {
			log.Fatalf("read a packet: %v", err)
		}

		next.length = length
		next.due = time.Now().Add(*oneWay)
		inFlight <- next
	}
}

func deliver(device *os.File, inFlight <-chan *packet) {
	for next := range inFlight {
		sleepUntil(next.due)
		if _, err := device.Write(next.buffer[:next.length]); err != nil {
			log.Fatalf("write a packet: %v", err)
		}

		packets.Put(next)
	}
}

// sleepUntil avoids Go's timers, which can be a millisecond late.
func sleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		interval := syscall.NsecToTimespec(int64(left))
		// The loop repeats a sleep that a signal has interrupted.
		_ = syscall.Nanosleep(&interval, nil)
	}
}
