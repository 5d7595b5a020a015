// A client of rolling_restarts.py, which describes its arguments and commands.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/IBM/sarama"
)

func main() {
	servers := strings.Split(os.Args[2], ",")
	config := sarama.NewConfig()
	if os.Args[1] == "produce" {
		produce(servers, config, os.Args[3], os.Args[4])
	} else {
		consume(servers, config, os.Args[3])
	}
}

func produce(servers []string, config *sarama.Config, topic, name string) {
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Retry.Max = 50
	config.Producer.Return.Successes = true
	config.Producer.Transaction.ID = name
	producer, err := sarama.NewSyncProducer(servers, config)
	check(err)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch words := strings.Fields(lines.Text()); words[0] {
		case "begin":
			check(producer.BeginTxn())
			for partition, value := range words[1:] {
				message := sarama.ProducerMessage{Topic: topic, Partition: int32(partition), Value: sarama.StringEncoder(value)}
				_, _, err := producer.SendMessage(&message)
				check(err)
			}
		case "commit":
			check(producer.CommitTxn())
		default:
			check(producer.AbortTxn())
		}
		fmt.Println("ok")
	}
}

func consume(servers []string, config *sarama.Config, topic string) {
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	consumer, err := sarama.NewConsumer(servers, config)
	check(err)
	partitions, err := consumer.Partitions(topic)
	check(err)
	for _, partition := range partitions {
		reader, err := consumer.ConsumePartition(topic, partition, sarama.OffsetOldest)
		check(err)
		go func() {
			for message := range reader.Messages() {
				fmt.Printf("read %d %s\n", message.Offset, message.Value)
			}
		}()
	}
	select {}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
