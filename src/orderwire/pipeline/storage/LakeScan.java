// Selects the files of one table version that a query needs. scans.py compiles this on the driver
// with Spark's own Janino, which has neither generics nor lambdas. Executors never load it.

import java.io.*;
import java.time.Instant;
import java.time.zone.ZoneRules;
import java.util.*;
import java.util.function.Consumer;
import java.util.zip.InflaterInputStream;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.Path;
import org.apache.spark.rdd.RDD;
import org.apache.spark.sql.Dataset;
import org.apache.spark.sql.SQLContext;
import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.*;
import org.apache.spark.sql.execution.datasources.FileIndex;
import org.apache.spark.sql.execution.datasources.HadoopFsRelation;
import org.apache.spark.sql.execution.datasources.PartitionDirectory;
import org.apache.spark.sql.execution.datasources.parquet.ParquetFileFormat;
import org.apache.spark.sql.sources.BaseRelation;
import org.apache.spark.sql.sources.CatalystScan;
import org.apache.spark.sql.types.*;
import org.apache.spark.unsafe.types.UTF8String;
import scala.Option;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;

public class LakeScan implements FileIndex {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final String LAST_CHARACTER = new String(Character.toChars(0x10FFFF));
    private static final int TRUNCATED_LENGTH_MIN = 16;
    private static final int ROW_OVERHEAD_BYTES = 8;

    private String root;
    private StructType partitionSchema;
    private long decodedBytes;
    private final List files = new ArrayList();

    /** `listing` has the path, size, time, partition and statistics of each file, as deflated JSON. */
    public void open(String root, StructType partitionSchema, byte[] listing) throws Exception {
        this.root = root;
        this.partitionSchema = partitionSchema;
        InputStream text = new InflaterInputStream(new ByteArrayInputStream(listing));
        List all = (List) JSON.readValue(text, List.class);
        for (int at = 0; at < all.size(); at++) {
            files.add(new DataFile(at, (List) all.get(at), partitionSchema));
        }
    }

    /** Spark broadcasts a table that seems small, and a row may take under a byte in a file. */
    public void estimateSize(long rows, StructType schema) {
        decodedBytes = rows * (ROW_OVERHEAD_BYTES + schema.defaultSize());
    }

    /** For files that the JVM can open: Spark's Parquet reader prunes the columns. */
    public BaseRelation parquet(SparkSession spark, StructType schema) {
        return new HadoopFsRelation(
            this, partitionSchema, schema, Option.empty(), new ParquetFileFormat(),
            scala.collection.immutable.Map$.MODULE$.empty(), spark);
    }

    /** For other files: `reader` gets a list with a query's columns and files, and adds its rows. */
    public BaseRelation delegated(SparkSession spark, StructType schema, Consumer reader) {
        return new Delegated(this, spark, schema, reader);
    }

    public Seq listFiles(Seq partitionFilters, Seq dataFilters) {
        List chosen = files;
        for (int at = 0; at < partitionFilters.size(); at++) {
            chosen = inPartitions(chosen, (Expression) partitionFilters.apply(at));
        }
        List found = new ArrayList();
        for (Object each : withinBounds(chosen, dataFilters)) {
            DataFile file = (DataFile) each;
            FileStatus status = new FileStatus(file.size, false, 0, 1, file.time, new Path(file.path));
            InternalRow values = new GenericInternalRow(file.partition);
            found.add(PartitionDirectory.apply(values, new FileStatus[] {status}));
        }
        return seq(found);
    }

    public Seq rootPaths() {
        return seq(Collections.singletonList(new Path(root)));
    }

    public String[] inputFiles() {
        String[] paths = new String[files.size()];
        for (int at = 0; at < paths.length; at++) {
            paths[at] = new Path(((DataFile) files.get(at)).path).toUri().toString();
        }
        return paths;
    }

    public long sizeInBytes() {
        long total = 0;
        for (Object file : files) total += ((DataFile) file).size;
        return Math.max(total, decodedBytes);
    }

    public StructType partitionSchema() { return partitionSchema; }
    public void refresh() {}
    public String toString() { return root; }

    /** Evaluate a filter that refers only to partition columns. */
    List inPartitions(List candidates, Expression filter) {
        Seq columns = filter.references().toSeq();
        BasePredicate predicate = Predicate$.MODULE$.create(filter, columns);
        predicate.initialize(0);
        List kept = new ArrayList();
        for (Object file : candidates) {
            Object[] values = new Object[columns.size()];
            for (int at = 0; at < values.length; at++) {
                String name = ((Attribute) columns.apply(at)).name();
                values[at] = ((DataFile) file).partition[partitionSchema.fieldIndex(name)];
            }
            if (predicate.eval(new GenericInternalRow(values))) kept.add(file);
        }
        return kept;
    }

    /** Return the files that may match filters which Spark applies to the rows in any case. */
    List candidates(Seq filters) {
        List chosen = files;
        List partitionColumns = Arrays.asList(partitionSchema.fieldNames());
        for (int at = 0; at < filters.size(); at++) {
            Expression filter = (Expression) filters.apply(at);
            boolean usable = filter.deterministic() && !SubqueryExpression.hasSubquery(filter);
            Seq columns = filter.references().toSeq();
            for (int n = 0; n < columns.size(); n++) {
                usable &= partitionColumns.contains(((Attribute) columns.apply(n)).name());
            }
            if (!usable) continue;
            try {
                chosen = inPartitions(chosen, filter);
            } catch (Exception error) {
                // It may fail only for rows that another filter excludes.
            }
        }
        return withinBounds(chosen, filters);
    }

    private static List withinBounds(List candidates, Seq filters) {
        List kept = new ArrayList();
        for (Object file : candidates) {
            boolean possible = true;
            for (int at = 0; possible && at < filters.size(); at++) {
                possible = ((DataFile) file).mayMatch((Expression) filters.apply(at));
            }
            if (possible) kept.add(file);
        }
        return kept;
    }

    public static Seq seq(List items) {
        return scala.collection.immutable.List$.MODULE$.from(CollectionConverters.asScala(items));
    }

    static Object parse(String text, DataType type) {
        Expression literal = new Literal(UTF8String.fromString(text), DataTypes.StringType);
        return new Cast(literal, type, Option.apply("UTC")).eval(null);
    }

    static class DataFile {
        final int index;
        final String path;
        final long size;
        final long time;
        final Object[] partition;
        final String statistics;
        private final Map byColumn = new HashMap();

        DataFile(int index, List file, StructType partitionSchema) throws Exception {
            this.index = index;
            path = (String) file.get(0);
            size = ((Number) file.get(1)).longValue();
            time = ((Number) file.get(2)).longValue();
            partition = new Object[partitionSchema.size()];
            for (int at = 0; at < partition.length; at++) {
                DataType type = partitionSchema.fields()[at].dataType();
                partition[at] = LakeScan.parse((String) ((List) file.get(3)).get(at), type);
            }
            statistics = (String) file.get(4);
        }

        /** False only if the statistics prove that no row matches. */
        boolean mayMatch(Expression filter) {
            Seq children = filter.children();
            if (children.size() == 0) return true;
            Expression left = (Expression) children.apply(0);
            if (filter instanceof IsNull) return !Integer.valueOf(0).equals(logged("nullCount", left));
            if (filter instanceof IsNotNull) return hasValues(left);
            if (filter instanceof InSet) {
                for (Object value : CollectionConverters.asJava(((InSet) filter).hset())) {
                    if (mayEqual(left, value)) return true;
                }
                return false;
            }
            if (filter instanceof In) {
                for (int at = 1; at < children.size(); at++) {
                    Object item = children.apply(at);
                    if (!(item instanceof Literal) || mayEqual(left, ((Literal) item).value())) {
                        return true;
                    }
                }
                return false;
            }
            if (children.size() != 2) return true;
            Expression right = (Expression) children.apply(1);
            if (filter instanceof And) return mayMatch(left) && mayMatch(right);
            if (filter instanceof Or) return mayMatch(left) || mayMatch(right);
            boolean swapped = left instanceof Literal;
            Expression column = swapped ? right : left;
            Expression constant = swapped ? left : right;
            if (!(constant instanceof Literal)) return true;
            Object value = ((Literal) constant).value();
            if (filter instanceof EqualTo || filter instanceof EqualNullSafe) {
                return mayEqual(column, value);
            }
            if (filter instanceof StartsWith && !swapped && value instanceof UTF8String) {
                UTF8String low = (UTF8String) bound(column, false);
                return mayReach(column, value, true, false)
                    && (low == null || low.startsWith((UTF8String) value)
                        || mayReach(column, value, false, false));
            }
            boolean strict = filter instanceof LessThan || filter instanceof GreaterThan;
            if (filter instanceof LessThan || filter instanceof LessThanOrEqual) {
                return mayReach(column, value, swapped, strict);
            }
            if (filter instanceof GreaterThan || filter instanceof GreaterThanOrEqual) {
                return mayReach(column, value, !swapped, strict);
            }
            return true;
        }

        private boolean mayEqual(Expression column, Object value) {
            return mayReach(column, value, false, false) && mayReach(column, value, true, false);
        }

        /** Whether a row may lie above the value, or below it; without `strict`, also on it. */
        private boolean mayReach(Expression column, Object value, boolean above, boolean strict) {
            if (value == null) return true;
            Object bound = bound(column, above);
            if (bound == null) return hasValues(column);
            int order = bound instanceof UTF8String
                ? ((UTF8String) bound).binaryCompare((UTF8String) value)
                : Long.compare(((Number) bound).longValue(), ((Number) value).longValue());
            return order == 0 ? !strict : (order > 0) == above;
        }

        private boolean hasValues(Expression column) {
            Object nulls = logged("nullCount", column);
            return nulls == null || !nulls.equals(logged("numRecords", column));
        }

        /** Return the least or greatest value that the column may have; null if it is unknown. */
        private Object bound(Expression column, boolean upper) {
            if (!(column instanceof Attribute)) return derivedBound(column, upper);
            Object logged = logged(upper ? "maxValues" : "minValues", column);
            if (logged == null) return null;
            String text = logged.toString();
            DataType type = column.dataType();
            if (type instanceof StringType) {
                if (upper && text.length() >= LakeScan.TRUNCATED_LENGTH_MIN) {
                    // Writers truncate long text. Some append U+FFFD, which is not the greatest.
                    if (text.endsWith("\uFFFD")) text = text.substring(0, text.length() - 1);
                    text += LakeScan.LAST_CHARACTER;
                }
                return UTF8String.fromString(text);
            }
            Object value;
            try {
                value = LakeScan.parse(text, type);
            } catch (Exception error) {
                return null;
            }
            if (value == null || type instanceof IntegralType || type instanceof DateType) {
                return value;
            }
            // Spark truncates a time to milliseconds, and its zone's offset to minutes.
            long margin = type instanceof TimestampType && !text.endsWith("Z") ? 60000000L : 0L;
            return Long.valueOf(((Long) value).longValue() + (upper ? margin + 999 : -margin));
        }

        /** The same for a function of a time, such as its local day. */
        private Object derivedBound(Expression function, boolean upper) {
            TimeFunction time = TimeFunction.of(function);
            Object bound = time == null ? null : bound(time.argument, upper);
            try {
                return bound == null ? null : time.bound(bound, upper);
            } catch (Exception error) {
                return null;  // the query reports it, if any row reaches the function
            }
        }

        /** Return a column's entry in the statistics, if its type has exact bounds. */
        private Object logged(String kind, Expression column) {
            DataType type = column.dataType();
            boolean exact = type instanceof IntegralType || type instanceof DateType
                || type instanceof TimestampType || type instanceof TimestampNTZType
                || type.equals(DataTypes.StringType);
            if (!exact || !(column instanceof Attribute)) return null;
            return statisticsOf(((Attribute) column).name()).get(kind);
        }

        /** Only the columns of filters are kept, because a table may have thousands of files. */
        private synchronized Map statisticsOf(String column) {
            if (!byColumn.containsKey(column)) {
                try {
                    byColumn.put(column, readStatistics(column));
                } catch (IOException error) {
                    throw new UncheckedIOException("corrupt statistics of " + path, error);
                }
            }
            return (Map) byColumn.get(column);
        }

        /** Return the file's own entries, and one column's value for each of the others. */
        private Map readStatistics(String column) throws IOException {
            Map found = new HashMap();
            JsonParser parser = LakeScan.JSON.getFactory().createParser(statistics);
            parser.nextToken();
            for (String kind = parser.nextFieldName(); kind != null; kind = parser.nextFieldName()) {
                if (parser.nextToken() != JsonToken.START_OBJECT) {
                    found.put(kind, parser.readValueAs(Object.class));
                    continue;
                }
                for (String name = parser.nextFieldName(); name != null; name = parser.nextFieldName()) {
                    parser.nextToken();
                    if (name.equals(column)) {
                        found.put(kind, parser.readValueAs(Object.class));
                    } else {
                        parser.skipChildren();
                    }
                }
            }
            parser.close();
            return found;
        }
    }

    /** A function that keeps the order of times or dates, except where clocks are put back. */
    static class TimeFunction {
        private static final long DAY_S = 86400L;
        private static final long US_PER_S = 1000000L;
        private static final String SORTABLE_FORMAT = "yyyy(-MM(-dd( HH(:mm(:ss)?)?)?)?)?";

        Expression function;
        Expression argument;

        /** Return null for any other expression. */
        static TimeFunction of(Expression function) {
            if (!keepsOrder(function)) return null;
            TimeFunction found = new TimeFunction();
            found.function = function;
            for (Object child : CollectionConverters.asJava(function.children())) {
                if (child instanceof Literal) continue;
                if (found.argument != null || !isTime((Expression) child)) return null;
                found.argument = (Expression) child;
            }
            return found.argument == null ? null : found;
        }

        private static boolean keepsOrder(Expression function) {
            if (function instanceof DateFormatClass) {
                return function.dataType().equals(DataTypes.StringType)
                    && ((DateFormatClass) function).right().toString().matches(SORTABLE_FORMAT);
            }
            return isShift(function) || function instanceof Cast && isTime(function)
                || function instanceof TruncInstant || function instanceof Year
                || function instanceof TimestampToLongBase
                || function instanceof UnixTimestamp
                    && ((UnixTimestamp) function).left().dataType() instanceof TimestampType;
        }

        private static boolean isTime(Expression value) {
            return hasClock(value) || value.dataType() instanceof DateType;
        }

        private static boolean hasClock(Expression value) {
            DataType type = value.dataType();
            return type instanceof TimestampType || type instanceof TimestampNTZType;
        }

        private static boolean isShift(Expression function) {
            return function instanceof UTCTimestamp || function instanceof ConvertTimezone
                || function instanceof Cast && hasClock(function) && hasClock(((Cast) function).child());
        }

        /** Return a bound of the results. Clocks may have changed within a day of the argument's. */
        Object bound(Object given, boolean upper) {
            if (!hasClock(argument)) return at(given);
            long time = ((Long) given).longValue();
            long inwards = upper ? -DAY_S : DAY_S;
            if (isShift(function)) {
                long here = shiftAt(time), before = shiftAt(time + inwards * US_PER_S);
                return Long.valueOf(time + (upper ? Math.max(here, before) : Math.min(here, before)));
            }
            if (function instanceof TimeZoneAwareExpression) {
                ZoneRules zone = ((TimeZoneAwareExpression) function).zoneId().getRules();
                Instant instant = Instant.ofEpochSecond(Math.floorDiv(time, US_PER_S));
                long change = US_PER_S * Math.abs(zone.getOffset(instant).getTotalSeconds()
                    - zone.getOffset(instant.plusSeconds(inwards)).getTotalSeconds());
                time += upper ? change : -change;
            }
            Object result = at(Long.valueOf(time));
            boolean isSignedYear = result instanceof UTF8String && result.toString().matches("[+-].*");
            return isSignedYear ? null : result;
        }

        private long shiftAt(long time) {
            return ((Long) at(Long.valueOf(time))).longValue() - time;
        }

        private Object at(Object value) {
            List children = new ArrayList();
            for (Object child : CollectionConverters.asJava(function.children())) {
                children.add(child == argument ? (Object) new Literal(value, argument.dataType()) : child);
            }
            return ((Expression) function.withNewChildren(LakeScan.seq(children))).eval(null);
        }
    }

    public static class Delegated extends BaseRelation implements CatalystScan {
        private final LakeScan scan;
        private final SparkSession spark;
        private final StructType schema;
        private final Consumer reader;

        Delegated(LakeScan scan, SparkSession spark, StructType schema, Consumer reader) {
            this.scan = scan;
            this.spark = spark;
            this.schema = schema;
            this.reader = reader;
        }

        public RDD buildScan(Seq required, Seq filters) {
            List columns = new ArrayList();
            for (int at = 0; at < required.size(); at++) {
                columns.add(schema.fieldIndex(((Attribute) required.apply(at)).name()));
            }
            List indexes = new ArrayList();
            for (Object file : scan.candidates(filters)) indexes.add(((DataFile) file).index);
            List request = new ArrayList();
            request.add(LakeScan.JSON.valueToTree(new Object[] {columns, indexes}).toString());
            reader.accept(request);
            return ((Dataset) request.get(1)).queryExecution().toRdd();
        }

        public SQLContext sqlContext() { return spark.sqlContext(); }
        public StructType schema() { return schema; }
        public long sizeInBytes() { return scan.sizeInBytes(); }
        public boolean needConversion() { return false; }
        public String toString() { return scan.toString(); }
    }
}
