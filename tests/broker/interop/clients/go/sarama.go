package main

import (
	"context"
	"strings"
	"time"

	"github.com/IBM/sarama"
)

func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Retry.Max = 100
	config.Metadata.Retry.Max = 100
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	return config
}

func saramaCreate() sarama.ClusterAdmin {
	admin := must(sarama.NewClusterAdmin(brokers, saramaConfig()))
	check(admin.CreateTopic(name, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: -1}, false))
	return admin
}

type reader struct {
	count  int
	values []string
	stop   func()
}

func (*reader) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*reader) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (r *reader) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		value := strings.TrimSpace(string(message.Value))
		for _, header := range message.Headers {
			value += " " + string(header.Key) + "=" + string(header.Value)
		}
		r.values = append(r.values, value)
		session.MarkMessage(message, "")
		if len(r.values) == r.count {
			session.Commit()
			r.stop()
			break
		}
	}
	return nil
}

// saramaRead joins the group, reads count records and commits them.
func saramaRead(count int) []string {
	group := must(sarama.NewConsumerGroup(brokers, groupID, saramaConfig()))
	defer group.Close()
	until, stop := context.WithCancel(ctx)
	defer stop()
	handler := &reader{count: count, stop: stop}
	for until.Err() == nil {
		check(group.Consume(until, []string{name}, handler))
	}
	return handler.values
}

func saramaRecords() result {
	admin := saramaCreate()
	for index, codec := range codecs {
		config := saramaConfig()
		check(config.Producer.Compression.UnmarshalText([]byte(codec)))
		producer := must(sarama.NewSyncProducer(brokers, config))
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{
			Topic:     name,
			Value:     sarama.StringEncoder(codec + padding),
			Headers:   []sarama.RecordHeader{{Key: []byte("h"), Value: []byte("Δ")}},
			Timestamp: start.Add(time.Duration(index) * time.Second),
		})
		check(err)
		check(producer.Close())
	}
	found := result{"first": saramaRead(2), "resumed": saramaRead(3)}
	client := must(sarama.NewClient(brokers, saramaConfig()))
	found["by_time"] = must(client.GetOffset(name, 0, start.UnixMilli()+2500))
	offsets := must(admin.ListConsumerGroupOffsets(groupID, nil))
	found["committed"] = offsets.GetBlock(name, 0).Offset

	retention := "86400001"
	check(admin.AlterConfig(sarama.TopicResource, name, map[string]*string{"retention.ms": &retention}, false))
	resource := sarama.ConfigResource{Type: sarama.TopicResource, Name: name, ConfigNames: []string{"retention.ms"}}
	eventually(func() bool { return must(admin.DescribeConfig(resource))[0].Value == retention })

	leader := must(client.Leader(name, 0)).ID()
	for _, topic := range must(admin.DescribeLogDirs([]int32{leader}))[leader][0].Topics {
		if topic.Topic == name {
			found["has_size"] = topic.Partitions[0].Size > 0
		}
	}
	check(admin.DeleteConsumerGroup(groupID))
	check(admin.DeleteTopic(name))
	return found
}

func saramaTransactions() result {
	saramaCreate()
	config := saramaConfig()
	config.Producer.Transaction.ID = name
	producer := must(sarama.NewSyncProducer(brokers, config))
	for _, value := range []string{"committed", "aborted", "last"} {
		check(producer.BeginTxn())
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: name, Value: sarama.StringEncoder(value)})
		if err != nil {
			return result{"refused": err.Error()}
		}
		if value == "aborted" {
			check(producer.AbortTxn())
		} else {
			check(producer.CommitTxn())
		}
	}
	return result{"read": saramaRead(2)}
}
