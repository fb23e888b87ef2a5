// Runs a query in one job, and copies its lines from the executors' disks to a file. See results.py.

import java.io.*;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;

import org.apache.spark.SparkEnv;
import org.apache.spark.rdd.RDD;
import org.apache.spark.sql.Encoders;
import org.apache.spark.sql.classic.Dataset;
import org.apache.spark.storage.BlockManager;
import org.apache.spark.storage.BlockResult;
import org.apache.spark.storage.RDDBlockId;
import org.apache.spark.storage.StorageLevel;
import scala.Option;
import scala.collection.Iterator;

public class ResultFile {
    public void write(Dataset lines, String path) throws Throwable {
        // Spark stores arrays of bytes with Kryo, but rows with Java's slower serialization.
        Dataset bytesOfLines = lines.as(Encoders.BINARY());
        RDD stored = bytesOfLines.rdd().persist(StorageLevel.DISK_ONLY());
        OutputStream file = new BufferedOutputStream(new FileOutputStream(path), 1 << 16);
        try {
            stored.count();
            for (int part = 0; part < stored.getNumPartitions(); part++) copy(stored, part, file);
        } finally {
            // Spark would keep these files until its next full garbage collection.
            stored.unpersist(false);
            stored.cleanShuffleDependencies(false);
            file.close();
        }
    }

    /** Janino cannot list the methods of Spark 4.3's SparkEnv, because one needs a missing class. */
    private static BlockManager blockManager(RDD stored) throws Throwable {
        return (BlockManager) MethodHandles.publicLookup()
            .findVirtual(SparkEnv.class, "blockManager", MethodType.methodType(BlockManager.class))
            .invokeWithArguments(new Object[] {stored.context().env()});
    }

    private void copy(RDD stored, int part, OutputStream file) throws Throwable {
        RDDBlockId id = new RDDBlockId(stored.id(), part);
        Option block = blockManager(stored).get(id, stored.elementClassTag());
        if (block.isEmpty()) throw new IOException("an executor with a part of the result was lost");
        for (Iterator rows = ((BlockResult) block.get()).data(); rows.hasNext();) {
            file.write((byte[]) rows.next());
            file.write('\n');
        }
    }
}
