package main

import (
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func franzClient(options ...kgo.Opt) *kgo.Client {
	common := []kgo.Opt{
		kgo.SeedBrokers(brokers...),
		kgo.DefaultProduceTopic(name),
		kgo.MetadataMinAge(100 * time.Millisecond),
	}
	return must(kgo.NewClient(append(common, options...)...))
}

func franzCreate() *kadm.Client {
	admin := kadm.NewClient(franzClient())
	must(admin.CreateTopic(ctx, 1, -1, nil, name))
	return admin
}

// franzRead joins the group, reads count records and commits them.
func franzRead(count int, options ...kgo.Opt) (values []string) {
	client := franzClient(append(options,
		kgo.ConsumerGroup(groupID),
		kgo.ConsumeTopics(name),
		kgo.DisableAutoCommit(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	)...)
	defer client.Close()
	for len(values) < count {
		fetches := client.PollRecords(ctx, count-len(values))
		check(fetches.Err())
		for _, record := range fetches.Records() {
			value := strings.TrimSpace(string(record.Value))
			for _, header := range record.Headers {
				value += " " + header.Key + "=" + string(header.Value)
			}
			values = append(values, value)
		}
		check(client.CommitRecords(ctx, fetches.Records()...))
	}
	return values
}

func franzRecords() result {
	admin := franzCreate()
	for index, codec := range []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	} {
		producer := franzClient(kgo.ProducerBatchCompression(codec))
		check(producer.ProduceSync(ctx, &kgo.Record{
			Value:     []byte(codecs[index] + padding),
			Headers:   []kgo.RecordHeader{{Key: "h", Value: []byte("Δ")}},
			Timestamp: start.Add(time.Duration(index) * time.Second),
		}).FirstErr())
		producer.Close()
	}
	// The second member uses the consumer group protocol.
	found := result{"first": franzRead(2), "resumed": franzRead(3, kgo.ServerSideBalancer())}
	found["by_time"] = must(admin.ListOffsetsAfterMilli(ctx, start.UnixMilli()+2500, name))[name][0].Offset
	found["committed"] = must(admin.FetchOffsets(ctx, groupID))[name][0].At

	retention := "86400001"
	altered := must(admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{{Name: "retention.ms", Value: &retention}}, name))
	check(altered[0].Err)
	eventually(func() bool {
		for _, config := range must(admin.DescribeTopicConfigs(ctx, name))[0].Configs {
			if config.Key == "retention.ms" {
				return config.MaybeValue() == retention
			}
		}
		return false
	})

	size := int64(0)
	for _, dirs := range must(admin.DescribeAllLogDirs(ctx, kadm.TopicsSet{name: {0: {}}})) {
		size += dirs.Size()
	}
	found["has_size"] = size > 0
	must(admin.DeleteGroup(ctx, groupID))
	must(admin.DeleteTopic(ctx, name))
	return found
}

func franzTransactions() result {
	franzCreate()
	producer := franzClient(kgo.TransactionalID(name))
	for _, value := range []string{"committed", "aborted", "last"} {
		check(producer.BeginTransaction())
		if err := producer.ProduceSync(ctx, kgo.StringRecord(value)).FirstErr(); err != nil {
			return result{"refused": err.Error()}
		}
		check(producer.EndTransaction(ctx, kgo.TransactionEndTry(value != "aborted")))
	}
	return result{"read": franzRead(2)}
}
