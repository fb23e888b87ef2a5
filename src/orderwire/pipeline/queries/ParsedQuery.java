// A statement's plan as Spark has parsed it, before anything is resolved or evaluated. See plans.py.

import java.util.*;

import com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.spark.sql.catalyst.analysis.*;
import org.apache.spark.sql.catalyst.parser.ParseException;
import org.apache.spark.sql.catalyst.plans.logical.*;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.classic.Dataset$;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.internal.SQLConf$;
import scala.collection.immutable.Seq;
import scala.runtime.AbstractFunction0;

public class ParsedQuery {
    private static final ObjectMapper JSON = new ObjectMapper();

    SparkSession session;
    LogicalPlan plan;
    boolean isQuery = true;
    private final List references = new ArrayList();
    private final List defined = new ArrayList();
    private final Set visited = Collections.newSetFromMap(new IdentityHashMap());

    /** Return the `Outline` as JSON. One call replaces thousands through Py4J. */
    public String parse(SparkSession given, final String text) throws Exception {
        session = given;
        // Otherwise the parser uses the settings of the thread's session, and may expand ${env:X}.
        SQLConf$.MODULE$.withExistingConf(session.sessionState().conf(), new AbstractFunction0() {
            public Object apply() {
                return ParsedQuery.this.parseText(text);
            }
        });
        visit(plan);
        Object[] outline = {isQuery, references, defined};
        return JSON.writeValueAsString(outline);
    }

    /** Analyse the very plan that the outline describes. */
    public Object analyse() {
        return Dataset$.MODULE$.ofRows(session, plan);
    }

    Object parseText(String text) {
        try {
            plan = session.sessionState().sqlParser().parsePlan(text);
            session.sessionState().sqlParser().parseQuery(text);
        } catch (ParseException error) {
            if (plan == null) org.apache.spark.unsafe.Platform.throwException(error);
            isQuery = false;
        }
        return plan;
    }

    /** Follow every field, because `children` omits subqueries, WITH clauses and more. */
    private void visit(Object node) {
        if (node instanceof TreeNode) {
            if (!visited.add(node)) return;
            describe(node);
        }
        scala.collection.Iterator fields;
        if (node instanceof scala.collection.Iterable) {
            fields = ((scala.collection.Iterable) node).iterator();
        } else if (node instanceof scala.Product) {
            fields = ((scala.Product) node).productIterator();
        } else {
            return;
        }
        while (fields.hasNext()) visit(fields.next());
    }

    private void describe(Object node) {
        if (node instanceof Command || node instanceof ParsedStatement || node instanceof InsertIntoDir) {
            isQuery = false;  // such as FROM a INSERT INTO b, which starts as a query
        } else if (node instanceof UnresolvedRelation) {
            addReference((UnresolvedRelation) node, (TreeNode) node, null);
        } else if (node instanceof RelationTimeTravel) {
            RelationTimeTravel travel = (RelationTimeTravel) node;
            if (travel.relation() instanceof UnresolvedRelation) {
                visited.add(travel.relation());
                Object version = travel.version().isDefined() ? travel.version().get() : (Object) "";
                addReference((UnresolvedRelation) travel.relation(), travel, version);
            }
        } else if (node instanceof UnresolvedWith) {
            Seq clauses = ((UnresolvedWith) node).cteRelations();
            for (int at = 0; at < clauses.size(); at++) {
                defined.add(((scala.Product) clauses.apply(at)).productElement(0));
            }
        }
    }

    private void addReference(UnresolvedRelation relation, TreeNode last, Object version) {
        Object start = relation.origin().startIndex().get();
        int end = ((Integer) last.origin().stopIndex().get()).intValue() + 1;
        references.add(new Object[] {start, end, relation.multipartIdentifier().mkString("."), version});
    }
}
